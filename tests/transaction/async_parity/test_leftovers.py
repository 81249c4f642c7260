"""The tasks that a job leaves cannot break its transaction, and the application's loop stays the application's."""

import asyncio
import functools
import os
import pickle
import runpy
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from contextvars import ContextVar
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from celery import Celery, signals
from celery.exceptions import SoftTimeLimitExceeded
from sqlalchemy import NullPool, create_engine, make_url, orm, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine

from harness import Harness, Job, TransactionRefused, UsageError
from harness.db.pooling import event_loop
from harness.transaction.guesses import tasks as job_tasks

TENANT = ContextVar("tenant", default="none")
SESSION = ContextVar("session")
INSTALLED = """
import asyncio

from celery import exceptions

tasks = []

async def catch_limit(function):
    try:
        await function()
    except exceptions.SoftTimeLimitExceeded:
        return "caught"

async def call(function):
    await function()

def start(function):
    tasks.append(asyncio.create_task(call(function)))

def report(callback):
    async def hand_on():
        await asyncio.sleep(0)
        start(callback)

    tasks.append(asyncio.create_task(hand_on()))

async def leave_heartbeat():
    start(asyncio.Event().wait)
"""


class Base(orm.DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "ledger"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    note: orm.Mapped[str] = orm.mapped_column(default=lambda: TENANT.get())


@pytest.fixture
def harness(database, monkeypatch):
    monkeypatch.setattr(event_loop, "_loops", loops := {})
    engine = create_async_engine(make_url(database).set(drivername="postgresql+asyncpg"), poolclass=NullPool)
    with closing(Harness(Celery(broker="memory://", set_as_current=False), sessions=engine)) as made:
        yield made
    event_loop.stop_clients()
    for each in loops.values():
        each.loop.close()


@pytest.fixture
def run(harness):
    """Run a function as a job, and return its result."""
    return lambda function, **options: harness.job(shared=False, **options)(function).apply(throw=True).result


@pytest.fixture
def refuse(run, monkeypatch):
    """Run a function as a job that must fail for a task which it, or else a library, has left."""

    def expect_refusal(function, *, by_library=False, **options):
        if by_library:
            monkeypatch.setattr(job_tasks, "_CALL_TIMEOUT", 0.05)
        advice = r"job\.outside_transaction" if by_library else "Await every task that you start"
        with pytest.raises(TransactionRefused, match=advice):
            run(function, **options)

    return expect_refusal


@pytest.fixture
def notes(state):
    return lambda: [row.note for row in state.sql("SELECT note FROM ledger ORDER BY id")]


@pytest.fixture
def installed(tmp_path):
    """A module in site-packages."""
    path = tmp_path / "site-packages" / f"{tmp_path.name}.py"
    path.parent.mkdir()
    path.write_text(INSTALLED)
    return SimpleNamespace(**runpy.run_path(str(path), run_name=tmp_path.name))


@pytest.fixture
def their_loop():
    with closing(asyncio.new_event_loop()) as loop:
        yield loop
    asyncio.set_event_loop(None)


@pytest.fixture
def expire_limit():
    """Return a coroutine function that waits while the pool's soft time limit expires."""

    def time_out(number, frame):
        raise SoftTimeLimitExceeded

    async def wait():
        asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGUSR1)
        await asyncio.sleep(30)

    previous = signal.signal(signal.SIGUSR1, time_out)
    yield wait
    signal.signal(signal.SIGUSR1, previous)


def followed_by(step):
    """Return a decorator that awaits `step` with the handler's result."""

    def decorate(function):
        @functools.wraps(function)
        async def wrapper(*args, **kwargs):
            await step(await function(*args, **kwargs))

        return wrapper

    return decorate


class Service:
    def start(self, function):
        self.task = asyncio.create_task(self.call(function))

    async def call(self, function):
        await function()


SERVICE = Service()


async def identify_loop():
    return id(asyncio.get_running_loop())


def test_task_of_a_library_cannot_commit_half_a_block(refuse, installed, notes):
    async def handler(session: AsyncSession):
        debited = asyncio.Event()

        async def transfer():
            async with session.begin_nested():
                session.add(Entry(note="debit"))
                debited.set()
                await asyncio.Event().wait()

        session.add(Entry(note="handler"))
        installed.start(transfer)
        await debited.wait()

    refuse(handler, by_library=True)
    assert notes() == []


@pytest.mark.parametrize("write", ["add", "execute"])
def test_librarys_task_that_begins_to_write_after_the_handler_has_to_end(refuse, installed, notes, write):
    async def handler(session: AsyncSession):
        async def transfer():
            if write == "add":
                session.add(Entry(note="debit"))
            else:
                await session.execute(text("INSERT INTO ledger (note) VALUES ('debit')"))
            await asyncio.Event().wait()

        await session.execute(text("INSERT INTO ledger (note) VALUES ('handler')"))
        installed.start(transfer)

    refuse(handler, by_library=True)
    assert notes() == []
    assert installed.tasks[0].cancelled()


@pytest.mark.parametrize("change", ["assign", "delete"])
@pytest.mark.parametrize("is_decorated", [False, True])
def test_task_cannot_change_a_model_after_the_handler(refuse, notes, change, is_decorated):
    tasks = []

    async def assign(entry):
        entry.note = "debit"
        await asyncio.Event().wait()

    async def handler(session: AsyncSession):
        session.add(entry := Entry(note="handler"))
        await session.flush()
        tasks.append(asyncio.create_task(assign(entry) if change == "assign" else session.delete(entry)))

    refuse(followed_by(AsyncMock())(handler) if is_decorated else handler)
    assert notes() == []


@pytest.mark.parametrize("wrap", [lambda it: lambda: it, lambda it: lambda it=it: it], ids=["closure", "default"])
def test_task_cannot_change_a_model_through_a_lambda(refuse, notes, wrap):
    tasks = []

    async def assign(get_entry):
        get_entry().note = "debit"
        await asyncio.Event().wait()

    async def handler(session: AsyncSession):
        session.add(entry := Entry(note="handler"))
        await session.flush()
        tasks.append(asyncio.create_task(assign(wrap(entry))))

    refuse(handler)
    assert notes() == []


def test_installed_helper_catches_the_limit_through_its_module(run, installed, expire_limit):
    async def handler():
        asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGUSR1)
        return await installed.catch_limit(asyncio.Event().wait)

    assert run(handler) == "caught"


def test_flush_inside_a_decorator_does_not_start_an_abandoned_task(refuse, installed, notes):
    async def transfer():
        SESSION.get().add(Entry(note="debit"))
        await asyncio.Event().wait()

    @followed_by(AsyncMock())
    async def handler(session: AsyncSession):
        SESSION.set(session)
        session.add(Entry(note="handler"))
        installed.start(transfer)

    refuse(handler, by_library=True)
    assert notes() == []
    assert installed.tasks[0].cancelled()


def test_task_cannot_roll_back_the_handlers_writes_after_it(refuse, installed, notes):
    async def handler(session: AsyncSession):
        SESSION.set(session)
        session.add(Entry(note="handler"))
        installed.start(lambda: SESSION.get().rollback())

    refuse(handler, by_library=True, defer_commits=True)
    assert notes() == []
    assert isinstance(installed.tasks[0].exception(), UsageError)


def test_task_of_a_failed_job_cannot_write_during_a_later_job(run, notes, caplog):
    released = asyncio.Event()

    async def fail(session: AsyncSession):
        async def write():
            await released.wait()
            session.add(Entry())
            await session.commit()

        SERVICE.start(write)
        raise ValueError("declined")

    async def release():
        released.set()
        await asyncio.wait([SERVICE.task])

    with pytest.raises(ValueError, match="declined"):
        run(fail)
    assert any(record.levelname == "WARNING" and "Service.call" in record.message for record in caplog.records)
    run(release)
    assert notes() == []
    assert isinstance(SERVICE.task.exception(), UsageError)


@pytest.mark.parametrize("is_other", [True, False])
def test_clients_task_may_use_only_another_database_during_a_later_job(run, database, is_other):
    url = "sqlite://" if is_other else make_url(database).set(drivername="postgresql+psycopg2")
    released, answers = asyncio.Event(), []

    async def query():
        await released.wait()
        with suppress(UsageError), orm.Session(create_engine(url, poolclass=NullPool)) as session:
            answers.append(session.scalar(text("SELECT 1")))

    async def start():
        SERVICE.start(query)

    async def release():
        released.set()
        await SERVICE.task

    run(start)
    run(release)
    assert answers == ([1] if is_other else [])


class Writer:
    """Starts its task once."""

    task = None

    def start(self):
        self.queue = asyncio.Queue()
        self.task = asyncio.create_task(self.drain())

    def prepare(self):
        if self.task is None:
            self.start()

    async def drain(self):
        while True:
            if note := await self.queue.get():
                SESSION.get().add(Entry(note=note))
            self.queue.task_done()

    def close(self):
        if not self.task.done():
            self.task.cancel()
        self.task = None


class AsksTask(Writer):
    def prepare(self):
        if self.task is None or self.task.done():
            self.start()


class AsksProperty(Writer):
    @property
    def is_running(self):
        return self.task and not self.task.done()

    def prepare(self):
        if not self.is_running:
            self.start()


class ForgetsTask(Writer):
    async def drain(self):
        try:
            await super().drain()
        finally:
            self.task = None


class ForgetsInCallback(Writer):
    def start(self):
        super().start()
        self.task.add_done_callback(lambda _: setattr(self, "task", None))


class KeepsState(Writer):
    state = "stopped"

    def prepare(self):
        if self.state == "stopped":
            self.state = "running"
            self.start()

    async def drain(self):
        try:
            await super().drain()
        finally:
            self.state = "stopped"


@pytest.mark.parametrize("kind", [AsksTask, AsksProperty, ForgetsTask, ForgetsInCallback, KeepsState])
def test_task_that_restarts_on_demand_must_be_cancelled_by_its_job(harness, notes, monkeypatch, kind):
    monkeypatch.setattr(SERVICE, "writer", kind(), raising=False)

    @harness.job(shared=False)
    async def write(session: AsyncSession, note: str):
        SESSION.set(session)
        SERVICE.writer.prepare()
        SERVICE.writer.queue.put_nowait(note)
        await asyncio.wait_for(SERVICE.writer.queue.join(), 30)
        for task in asyncio.all_tasks() - {asyncio.current_task()} if note else ():
            task.cancel()

    with pytest.raises(TransactionRefused, match="had to be cancelled"):
        write.apply([""], throw=True)
    for note in ("second", "third"):
        write.apply([note], throw=True)
    assert notes() == ["second", "third"]


class Reconnects(KeepsState):
    async def drain(self):
        while True:
            try:
                await Writer.drain(self)
            except OSError:
                self.state = "reconnecting"


class ForgetsOnShutdown(Writer):
    def start(self):
        super().start()
        self.on_shutdown = lambda: setattr(self, "task", None)


@pytest.mark.parametrize("kind", [Writer, Reconnects, ForgetsOnShutdown])
def test_task_that_starts_once_outlives_its_job(run, monkeypatch, kind):
    monkeypatch.setattr(SERVICE, "writer", kind(), raising=False)

    async def handler():
        SERVICE.writer.prepare()

    run(handler)
    assert not SERVICE.writer.task.done()


async def leave_open_block(session, installed):
    debited = asyncio.Event()

    async def transfer():
        async with session.begin_nested():
            session.add(Entry(note="debit"))
            debited.set()
            await asyncio.Event().wait()

    session.add(Entry(note="handler"))
    installed.start(transfer)
    await debited.wait()


@pytest.mark.parametrize(("ending", "defer_commits"), [("close", False), ("close", True), ("commit", True)])
def test_decorator_that_ends_the_session_commits_no_half_block(refuse, installed, notes, ending, defer_commits):
    @followed_by(lambda session: getattr(session, ending)())
    async def handler(session: AsyncSession):
        await leave_open_block(session, installed)
        return session

    refuse(handler, by_library=True, defer_commits=defer_commits)
    assert notes() == []


def test_decorator_with_a_begin_block_commits_no_half_block(refuse, installed, notes):
    async def handler(session: AsyncSession):
        await leave_open_block(session, installed)

    @functools.wraps(handler)
    async def in_block(session):
        async with session, session.begin():
            await handler(session)

    refuse(in_block, by_library=True, defer_commits=True)
    assert notes() == []


@pytest.mark.usefixtures("harness")  # which closes the loop
def test_decorator_cannot_commit_half_a_block_of_a_synchronous_session(database, installed, notes):
    async def commit(session):
        session.commit()

    @followed_by(commit)
    async def handler(session: orm.Session):
        async def transfer():
            with session.begin_nested():
                session.add(Entry(note="debit"))
                await asyncio.Event().wait()

        installed.start(transfer)
        await asyncio.sleep(0)
        return session

    engine = create_engine(make_url(database).set(drivername="postgresql+psycopg2"), poolclass=NullPool)
    harness = Harness(Celery(broker="memory://", set_as_current=False), sessions=engine)
    with closing(harness), pytest.raises(TransactionRefused, match="Await that task"):
        harness.job(shared=False, defer_commits=True)(handler).apply(throw=True)
    assert notes() == []


def test_flush_does_not_drop_a_change_by_a_decorators_task(run, notes):
    async def rename(entry):
        await asyncio.sleep(0)
        entry.note = "new"

    @followed_by(asyncio.gather)
    async def handler(session: AsyncSession):
        session.add(entry := Entry(note="old"))
        return asyncio.create_task(rename(entry))

    run(handler)
    assert notes() == ["new"]


def test_soft_limit_interrupts_a_decorator_after_the_flush(run, expire_limit, notes):
    @followed_by(lambda _: expire_limit())
    async def handler(session: AsyncSession):
        session.add(Entry())

    with pytest.raises(SoftTimeLimitExceeded):
        run(handler)
    assert notes() == []


def test_job_cannot_commit_early_after_a_task_has_swallowed_its_soft_limit(run, expire_limit, notes):
    async def transfer(session):
        with suppress(asyncio.CancelledError):
            session.add(Entry(note="debit"))
            await expire_limit()

    async def handler(session: AsyncSession, job: Job):
        await asyncio.create_task(transfer(session))
        await job.commit()

    with pytest.raises(SoftTimeLimitExceeded):
        run(handler)
    assert notes() == []


def test_soft_limit_runs_a_clause_that_reraises_cancellations(run, expire_limit, notes):
    caught = []

    async def stream():
        yield await expire_limit()

    async def handler(session: AsyncSession):
        try:
            session.add(Entry(note="debit"))
            await anext(stream())
        except asyncio.CancelledError as error:
            caught.append(type(pickle.loads(pickle.dumps(error))))
            raise
        except Exception:
            caught.append("as an ordinary error")

    with pytest.raises(SoftTimeLimitExceeded):
        run(handler)
    assert (caught, notes()) == ([SoftTimeLimitExceeded], [])


async def clean_up_after(wait, session):
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.Event().wait())
            await wait()
    except asyncio.CancelledError:
        session.add(Entry(note="cleanup"))
        raise


def test_job_that_catches_its_soft_limit_after_a_cleanup_commits(run, expire_limit, notes):
    async def handler(session: AsyncSession):
        with suppress(SoftTimeLimitExceeded):
            await clean_up_after(expire_limit, session)

    run(handler)
    assert notes() == ["cleanup"]


def test_job_cannot_commit_early_after_a_clause_has_not_reraised_its_soft_limit(run, expire_limit, notes):
    async def handler(session: AsyncSession, job: Job):
        try:
            session.add(Entry(note="debit"))
            asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGUSR1)
            await asyncio.sleep(30)
        except asyncio.CancelledError:
            if job.attempt > 100:
                raise
        await job.commit()

    with pytest.raises(SoftTimeLimitExceeded):
        run(handler)
    assert notes() == []


@pytest.mark.usefixtures("harness")  # which closes the loop
def test_synchronous_session_cannot_commit_early_after_a_swallowed_soft_limit(database, expire_limit, notes):
    async def wait():
        with suppress(asyncio.CancelledError):
            await expire_limit()

    async def handler(session: orm.Session, job: Job):
        session.add(Entry(note="debit"))
        await asyncio.create_task(wait())
        job.commit()

    engine = create_engine(make_url(database).set(drivername="postgresql+psycopg2"), poolclass=NullPool)
    harness = Harness(Celery(broker="memory://", set_as_current=False), sessions=engine)
    with closing(harness), pytest.raises(SoftTimeLimitExceeded):
        harness.job(shared=False)(handler).apply(throw=True)
    assert notes() == []


def test_cleanup_after_a_soft_limit_may_commit_early(run, expire_limit, notes):
    async def handler(session: AsyncSession, job: Job):
        try:
            await expire_limit()
        except asyncio.CancelledError:
            session.add(Entry(note="interrupted"))
            await job.commit()
            raise

    with suppress(SoftTimeLimitExceeded):
        run(handler)
    assert notes() == ["interrupted"]


def test_soft_limit_that_is_swallowed_under_another_name_rolls_back(run, expire_limit, notes):
    ignored = asyncio.CancelledError

    async def handler(session: AsyncSession):
        with suppress(ignored):
            await clean_up_after(expire_limit, session)

    with pytest.raises(SoftTimeLimitExceeded):
        run(handler)
    assert notes() == []


@pytest.mark.usefixtures("expire_limit")
def test_soft_limit_only_ends_the_wait_for_an_unawaited_call(run, notes):
    released = threading.Event()

    async def handler(session: AsyncSession):
        session.add(Entry(note="handler"))
        loop = asyncio.get_running_loop()
        loop.run_in_executor(None, released.wait, 60)
        loop.call_soon(signal.raise_signal, signal.SIGUSR1)

    run(handler)
    released.set()
    assert notes() == ["handler"]


def test_task_that_the_handler_has_cancelled_finishes_its_cleanup(run, notes):
    async def hold_lease():
        try:
            await asyncio.Event().wait()
        finally:
            await SESSION.get().execute(text("INSERT INTO ledger (note) VALUES ('released')"))

    async def handler(session: AsyncSession):
        SESSION.set(session)
        SERVICE.start(hold_lease)
        await asyncio.sleep(0)
        SERVICE.task.cancel()

    run(handler)
    assert notes() == ["released"]


def test_installed_application_is_not_taken_for_a_library(refuse, installed):
    refuse(installed.leave_heartbeat)
    assert installed.tasks[0].cancelled()


def test_task_of_a_library_ends_with_the_pool_process(run, installed):
    async def handler():
        installed.start(asyncio.Event().wait)

    run(handler)
    assert not installed.tasks[0].done()
    signals.worker_process_shutdown.send(None, pid=os.getpid(), exitcode=0)
    assert installed.tasks[0].cancelled()


def test_tasks_that_pile_up_are_reported(run, installed, caplog):
    async def handler():
        for _ in range(60):
            installed.start(asyncio.Event().wait)

    run(handler)
    assert any(record.levelname == "WARNING" and "Close any client" in record.message for record in caplog.records)


def test_call_that_waits_for_a_thread_is_made_before_the_job_ends(run):
    sent, tasks, released = [], [], threading.Event()

    async def handler():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        tasks.append(asyncio.create_task(asyncio.to_thread(released.wait, 60)))
        tasks.append(asyncio.create_task(asyncio.to_thread(sent.append, "receipt")))
        tasks[-1].add_done_callback(lambda _: released.set())

    run(handler)
    assert sent == ["receipt"]


def test_job_does_not_wait_for_a_thread_that_it_has_given_up_on(run):
    released, ended = threading.Event(), []

    async def handler():
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.to_thread(lambda: ended.append(released.wait(60))), 0.01)

    run(handler)
    assert not ended
    released.set()


def test_flush_that_waits_for_a_decorator_keeps_its_context(run, notes):
    def gather_as_tenant(function):
        @functools.wraps(function)
        async def wrapper(*args, **kwargs):
            token = TENANT.set("acme")
            await asyncio.gather(*await function(*args, **kwargs))
            TENANT.reset(token)

        return wrapper

    async def add(session):
        await asyncio.sleep(0.001)
        session.add(Entry())

    @gather_as_tenant
    async def handler(session: AsyncSession):
        session.add(Entry())
        return [asyncio.create_task(add(session)) for _ in range(3)]

    run(handler)
    assert notes() == ["acme"] * 4


def test_jobs_stay_on_their_loop_when_the_application_sets_another(run, their_loop):
    first = run(identify_loop)
    asyncio.set_event_loop(their_loop)
    assert run(identify_loop) == first


def test_jobs_leave_a_loop_that_the_application_has_closed(run, their_loop):
    asyncio.set_event_loop(their_loop)
    assert run(identify_loop) == id(their_loop)
    their_loop.close()
    assert run(identify_loop) != id(their_loop)


def test_loop_of_each_task_runs_its_job_and_keeps_no_connection(harness, database, their_loop):
    engine = create_async_engine(make_url(database).set(drivername="postgresql+asyncpg"))
    used = []

    @harness.job(shared=False, atomic=False)
    async def query():
        async with engine.connect() as connection:
            used.append((asyncio.get_running_loop(), (await connection.get_raw_connection()).driver_connection))

    for _ in range(4):
        with closing(asyncio.new_event_loop()) as loop:
            asyncio.set_event_loop(loop)
            query.apply().get()
            job_loop, connection = used[-1]
            assert job_loop is loop
            if len(used) == 1:  # no loop has been closed yet
                loop.run_until_complete(connection.close())
            assert connection.is_closed()


def count_connections(harness, database, jobs_per_loop, *, disposes=False):
    """Run jobs on a series of loops. Return the number of connections opened, and of those that outlived their jobs."""
    engine = create_async_engine(make_url(database).set(drivername="postgresql+asyncpg"))
    opened = set()

    @harness.job(shared=False, atomic=False)
    async def query():
        async with engine.connect() as connection:
            opened.add((await connection.get_raw_connection()).driver_connection)

    kept = 0
    for jobs in jobs_per_loop:
        with closing(asyncio.new_event_loop()) as loop:
            asyncio.set_event_loop(loop)
            for _ in range(jobs):
                query.apply().get()
            if disposes:
                loop.run_until_complete(engine.dispose())
            for connection in [each for each in opened if not each.is_closed()]:
                kept += 1
                loop.run_until_complete(connection.close())
    return len(opened), kept


def test_lasting_loop_keeps_its_connection_after_an_earlier_loop_was_closed(harness, database, their_loop):
    opened, _ = count_connections(harness, database, [1, 30])
    assert opened <= 12


def test_application_that_disposes_of_its_engine_connects_once_for_each_loop(harness, database, their_loop):
    assert count_connections(harness, database, [5] * 3, disposes=True) == (3, 0)


def test_loops_that_each_run_several_jobs_stop_stranding_connections(harness, database, their_loop):
    _, kept = count_connections(harness, database, [12] * 5)
    assert kept == 2


def test_plain_code_on_the_applications_loop_keeps_the_original_pool(harness, database, their_loop):
    engine = create_async_engine(make_url(database).set(drivername="postgresql+asyncpg"))

    async def count_checked_out():
        async with engine.connect():
            return engine.pool.checkedout()

    asyncio.set_event_loop(their_loop)
    in_job = harness.job(shared=False, atomic=False)(count_checked_out).apply(throw=True).result
    in_plain_code = their_loop.run_until_complete(count_checked_out())
    their_loop.run_until_complete(engine.dispose())
    assert (in_job, in_plain_code) == (0, 1)


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")
def test_forked_process_does_not_use_the_loop_of_its_parent(run, their_loop):
    asyncio.set_event_loop(their_loop)
    if (child := os.fork()) == 0:
        status = 1
        with suppress(BaseException):
            status = int(run(identify_loop) == id(their_loop))
        os._exit(status)
    assert os.waitpid(child, 0)[1] == 0


@pytest.mark.parametrize("has_begun", [False, True])
def test_job_waits_for_a_librarys_callback_that_uses_its_transaction(harness, run, installed, notes, has_begun):
    begun = asyncio.Event()

    async def store_cost():
        async with AsyncSession(AsyncEngine(harness.adapters.sessions.resolve().bind)) as session, session.begin():
            await session.execute(text("SELECT 1"))
            begun.set()
            await session.execute(text("SELECT pg_sleep(0.05)"))
            session.add(Entry(note="cost"))

    async def ask():
        installed.report(store_cost)
        if has_begun:
            await begun.wait()

    run(ask, defer_commits=True)
    assert notes() == ["cost"]


def test_librarys_task_that_keeps_the_transaction_is_refused_by_name(run, installed, notes, tmp_path, monkeypatch):
    monkeypatch.setattr(job_tasks, "_CALL_TIMEOUT", 0.05)

    async def ask(session: AsyncSession):
        async def store_forever():
            session.add(Entry(note="cost"))
            await asyncio.Event().wait()

        installed.report(store_forever)

    with pytest.raises(TransactionRefused, match=rf"of {tmp_path.name}, .*job\.outside_transaction"):
        run(ask)
    assert notes() == []


class QueueClient:
    """Sends its messages from a task, which `keep` stores."""

    def __init__(self, keep):
        self.queue, self.sent = asyncio.Queue(), []
        self.kept = keep(asyncio.create_task(self.drain()))

    async def drain(self):
        while True:
            self.sent.append(await self.queue.get())
            self.queue.task_done()


@pytest.mark.parametrize("keep", [lambda task: {task}, lambda task: {"drain": task}], ids=["set", "dict"])
@pytest.mark.parametrize("atomic", [True, False])
def test_client_that_is_created_outside_the_transaction_serves_later_jobs(harness, refuse, keep, atomic):
    clients = []

    @harness.job(shared=False, atomic=atomic)
    async def send(job: Job, number: int):
        if not clients:
            with job.outside_transaction():
                clients.append(QueueClient(keep))
        clients[0].queue.put_nowait(number)
        await clients[0].queue.join()

    async def create_inside():
        clients.append(QueueClient(keep))

    for number in range(3):
        send.apply([number], throw=True)
    assert clients[0].sent == [0, 1, 2]
    refuse(create_inside, atomic=atomic)
