"""The public calls of a web process. `Shop.send` runs these checks, beside the app of `shop.py` on `harness://`."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from threading import Event
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import text

from harness.db.errors import DatabaseUnavailable
from harness.db.pooling import quota
from harness.ops.jobs import steer
from tests.db.setups.shop import app, credit, flaky, harness, plain
from tests.rigs.proxy import Proxy
from tests.rigs.servers import run_sql
from tests.rigs.workers import until

THREADS = 40
letters = harness.dead_letters()
Call = Callable[[], Any]


def send() -> str:
    return credit.apply_async((7,), task_id=uuid4().hex).id


def make_letter() -> int:
    harness.cancel(job_id := send())
    return letters.list(job_id=job_id)[0].id


def bind(function: Callable[..., Any], make: Callable[[], Any] | None = None, **options: Any) -> Callable[[], Call]:
    """Return a function that makes the argument for one call, and returns that call."""

    def prepare() -> Call:
        arguments = [make()] if make else []
        if asyncio.iscoroutinefunction(function):
            return lambda: asyncio.run(function(*arguments, **options))
        return lambda: function(*arguments, **options)

    return prepare


CALLS = {
    "delay": bind(send),
    "delay with status": bind(flaky.delay, lambda: "hello"),
    "delay of a plain task": bind(plain.delay, lambda: "hello"),
    "revoke": bind(app.control.revoke, send),
    "terminate": bind(harness.cancel, send, terminate=True),
    **{
        prefix + name: bind(getattr(owner, prefix + name), make, **options)
        for prefix in ("", "a")
        for owner, name, make, options in (
            (harness, "status", send, {}),
            (harness, "status_many", lambda: [send()], {}),
            (harness, "cancel", send, {}),
            (letters, "list", None, {}),
            (letters, "count", None, {}),
            (letters, "get", make_letter, {}),
            (letters, "replay", make_letter, {}),
            (letters, "discard", make_letter, {"reason": "obsolete"}),
        )
    },
}
#: These do not try again, so they need to have been told that the connection is closed.
STEERING = {
    "pause": bind(lambda: steer.pause(harness, steer.What.queue, "other", reason="deploy", actor="ann")),
    "pauses": bind(lambda: steer.pauses(harness)),
    "purge": bind(app.control.purge),
}


def fill_pool() -> None:
    with ExitStack() as stack:
        for _ in range(harness.settings.pool_size):
            stack.enter_context(harness.database.begin("status")).execute(text("SELECT 1"))


def list_failures(calls: dict[str, Callable[[], Call]], disconnect: Call) -> list[str]:
    failed = []
    for name, prepare in calls.items():
        call = prepare()
        fill_pool()
        disconnect()
        try:
            call()
        except Exception as error:
            failed.append(f"{name}: {type(error).__name__}")
    return failed


def check_idle_connections(url: str, proxy: Proxy) -> None:
    def close_by_server() -> None:
        others = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
        run_sql(url, f"SELECT pg_terminate_backend(pid) {others}")
        until(lambda: not proxy.is_connected)

    failures = [list_failures(CALLS | STEERING, close_by_server), list_failures(CALLS, proxy.forget_all)]
    assert failures == [[], []], failures


def check_unconfirmed_actions(url: str, proxy: Proxy) -> None:
    for action, method in (("replayed", letters.replay), ("discarded", letters.discard)):
        letter_id = make_letter()
        proxy.cut("audit_log", "only once", forward=True)
        with pytest.raises(DatabaseUnavailable):  # a second try would be refused
            method(letter_id, reason="only once")
        entries = "SELECT FROM core.audit_log WHERE reason = 'only once' AND action = %s"
        assert len(until(partial(run_sql, url, entries, action))) == 1


def call_behind_busy_connections(calls: list[Call], hold: Callable[[list[Any]], object]) -> list[str]:
    """Make `calls` at once while other threads have every connection, until `hold` returns. Return their errors."""
    database = harness.database
    size = database.engine.pool.size() + database.engine.pool._max_overflow
    is_released = Event()

    def occupy() -> None:
        with database.begin("status"):
            is_released.wait()

    with ThreadPoolExecutor(size + len(calls)) as threads:
        try:
            for _ in range(size):
                threads.submit(occupy)
            until(lambda: database.engine.pool.checkedout() == size)
            results = [threads.submit(call) for call in calls]
            hold(results)
        finally:
            is_released.set()
    return [repr(error) for each in results if (error := each.exception())]


def check_threads() -> None:
    calls = [prepare() for prepare in [*CALLS.values()] * 2][:THREADS]
    app.conf.broker_transport_options["socket_timeout"] = 120  # for a loaded machine
    quota.TIMEOUT = 120

    def outlast_the_pool(_: object) -> None:
        for _ in range(2):  # some calls try twice
            with pytest.raises(DatabaseUnavailable, match="QueuePool limit"), harness.database.begin():
                pass

    errors = call_behind_busy_connections(calls, outlast_the_pool)
    assert errors == [], errors


def check_threads_give_up() -> None:
    quota.TIMEOUT = 0.5
    errors = call_behind_busy_connections([letters.list] * THREADS, lambda results: [r.exception() for r in results])
    assert len(errors) == THREADS
    assert all("raise harness_pool_size" in each for each in errors), errors
    assert letters.list() == []
