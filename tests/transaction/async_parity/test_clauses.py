"""A handler survives its soft time limit only if it catches that, however its `except` clauses are spelled."""

import asyncio
import runpy
import signal
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from types import FunctionType

import pytest
from celery.exceptions import SoftTimeLimitExceeded as Limit
from typeguard import typechecked

from harness.db.pooling import event_loop
from harness.transaction.guesses.soft_limit import run_handler

STOPS = (KeyboardInterrupt, asyncio.CancelledError)
TIMEOUTS = (TimeoutError, Limit)


class OrderCancelledError(Exception):
    pass


def time_out(number, frame):
    raise Limit


@pytest.fixture(autouse=True)
def pool_process(monkeypatch):
    monkeypatch.setattr(event_loop, "_loops", loops := {})
    previous = signal.signal(signal.SIGUSR1, time_out)
    yield
    signal.signal(signal.SIGUSR1, previous)
    for each in loops.values():
        each.loop.close()


async def expire():
    asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGUSR1)
    await asyncio.sleep(30)


async def reraises():
    try:
        await expire()
    except asyncio.CancelledError:
        raise
    except Exception:
        return


async def reraises_a_tuple():
    try:
        await expire()
    except STOPS:
        raise
    except Exception:
        return


async def reraises_on_a_condition(is_fatal=True):
    with suppress(OrderCancelledError):
        try:
            await expire()
        except asyncio.CancelledError:
            if is_fatal:
                raise
        except Exception:
            return


async def reraises_without_source():
    await FunctionType(reraises.__code__.replace(co_filename="<missing>"), globals())()


async def reraises_twice():
    try:
        await reraises()
    except asyncio.CancelledError:
        raise
    except Limit:
        raise


@contextmanager
def ignore_errors():
    try:
        yield
    except asyncio.CancelledError:
        raise
    except Exception:
        return


@asynccontextmanager
async def undo_if_cancelled(steps):
    try:
        yield
    except asyncio.CancelledError:
        await asyncio.sleep(0)
        steps.append("undone")
        raise


class UndoIfCancelled:
    def __init__(self, steps, swallows=False):
        self.steps = steps
        self.swallows = swallows

    async def __aenter__(self):
        return self

    async def __aexit__(self, kind, error, traceback):
        if not isinstance(error, asyncio.CancelledError):
            return False
        await asyncio.sleep(0)
        self.steps.append("undone")
        return self.swallows


async def swallows_in_an_exit_method():
    async with UndoIfCancelled([], swallows=True):
        await expire()


async def swallows_in_an_exit_method_before_a_clause():
    with suppress(Limit):
        async with UndoIfCancelled([], swallows=True):
            await expire()


class IgnoreLimit:
    def __enter__(self):
        return self

    def __exit__(self, kind, error, traceback):
        return isinstance(error, Limit)


async def catches_in_an_exit_method():
    with IgnoreLimit():
        async with UndoIfCancelled([]):
            await expire()


async def reraises_in_a_context_manager():
    with ignore_errors():
        await expire()


async def reraises_in_a_nested_context_manager():
    @asynccontextmanager
    async def open_scope():
        with ExitStack() as stack:
            stack.enter_context(ignore_errors())
            yield stack

    async with open_scope():
        await expire()


async def swallows_on_a_condition():
    await reraises_on_a_condition(is_fatal=False)


async def swallows_in_the_caller():
    with suppress(Exception), suppress(*STOPS):
        await reraises()


async def catches_around_a_task_group():
    with suppress(Limit):
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.Event().wait())
            await reraises()


async def catches_an_alias():
    with suppress(Limit):
        await reraises()


async def catches_a_tuple():
    try:
        await reraises()
    except (OSError, *TIMEOUTS):
        return


async def catches_a_group():
    try:
        await reraises()
    except* Limit:
        pass


FAILING = (
    reraises_a_tuple,
    reraises_on_a_condition,
    reraises_without_source,
    reraises_twice,
    reraises_in_a_context_manager,
    reraises_in_a_nested_context_manager,
    swallows_in_an_exit_method,
    swallows_in_an_exit_method_before_a_clause,
    swallows_on_a_condition,
    swallows_in_the_caller,
)
CATCHING = (catches_an_alias, catches_a_tuple, catches_a_group, catches_around_a_task_group, catches_in_an_exit_method)


@pytest.mark.parametrize("handler", FAILING)
def test_handler_that_takes_the_limit_for_a_cancellation_fails(handler):
    with pytest.raises(Limit):
        run_handler("transfer", handler())


@pytest.mark.parametrize("handler", CATCHING)
def test_handler_that_catches_the_limit_returns(handler):
    assert run_handler("transfer", handler()) is None


def test_handler_that_typeguard_has_rewritten_is_judged_by_its_source():
    async def download():
        try:
            await expire()
        except asyncio.CancelledError:
            raise

    @typechecked
    async def handler() -> str:
        heartbeat = asyncio.create_task(asyncio.sleep(30))
        try:
            await download()
        except Limit:
            return "partial"
        finally:
            heartbeat.cancel()
            with suppress(asyncio.CancelledError):
                await heartbeat

    assert run_handler("transfer", handler()) == "partial"


@pytest.fixture(scope="module", params=["shifted", "broken", "emptied"])
def deployed(request, tmp_path_factory):
    """The globals of a copy of this module, whose file has changed since it was loaded."""
    source = Path(__file__).read_text()
    path = tmp_path_factory.mktemp("deploy") / "handlers.py"
    path.write_text(source)
    loaded = runpy.run_path(str(path))
    path.write_text({"shifted": "\n\n" + source, "broken": "def (", "emptied": ""}[request.param])
    return loaded


@pytest.mark.parametrize("handler", [reraises, *FAILING])
def test_handler_still_fails_after_its_file_has_changed(deployed, handler):
    with pytest.raises(Limit):
        run_handler("transfer", deployed[handler.__name__]())


@pytest.mark.parametrize("handler", CATCHING)
def test_handler_still_catches_the_limit_after_its_file_has_changed(deployed, handler):
    assert run_handler("transfer", deployed[handler.__name__]()) is None


@pytest.mark.parametrize("manager", [undo_if_cancelled, UndoIfCancelled])
def test_context_manager_cleans_up_before_the_handler_catches_the_limit(manager):
    async def handler(steps):
        with suppress(Limit):
            async with manager(steps):
                await expire()
        return steps

    assert run_handler("transfer", handler([])) == ["undone"]


def test_handler_cleans_up_inside_a_context_manager_that_swallows_cancellations():
    steps = []

    @contextmanager
    def ignore_cancellation():
        with suppress(asyncio.CancelledError):
            yield

    async def handler():
        with ignore_cancellation():
            try:
                await expire()
            except asyncio.CancelledError:
                steps.append("undone")
                raise

    with pytest.raises(Limit):
        run_handler("transfer", handler())
    assert steps == ["undone"]
