"""A function that the harness does not await may not be async, and an awaitable is never taken for its result."""

from contextlib import closing
from functools import partial

import pytest
import redis
import tenacity
from celery import Celery, signals
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import CloudEvents, Fields, Harness, HarnessError, Hmac, Http, Limit, Policy, Unique, reclaim_stale
from harness.contrib.alembic import exclude_harness_tables
from harness.ops.checks.facts import Facts, Options
from harness.ops.checks.jobs import not_awaited
from harness.testing import Completed


async def refuse(*args, **kwargs):
    return False


async def generate(*args, **kwargs):
    yield


class Refuser:
    async def __call__(self, *args, **kwargs):
        return False


def hidden(*args, **kwargs):
    """Return a coroutine, which nothing in the definition reveals."""
    return refuse()


def define(harness, error=None, **options):
    @harness.job(name="pay", shared=False, **options)
    def pay(session: Session, account: int = 1):
        session.execute(text("CREATE TABLE paid ()"))
        if error is not None:
            raise error

    return pay


def policy(**strategies):
    return Policy(**strategies, reason="test")


def configure(name):
    def read(harness, function):
        harness.app.conf[f"harness_{name}"] = function
        return harness.settings

    return read


USES = {
    **{name: configure(name) for name in ("on_begin", "levels", "sessions", "once_databases")},
    "can_replay": lambda harness, function: define(harness, can_replay=function),
    "permanent": lambda harness, function: define(harness, permanent=function),
    "retry": lambda harness, function: define(harness, retry=(KeyError, function)),
    "unknown": lambda harness, function: define(harness, effects="external", time_limit=9, unknown=[function]),
    "lock": lambda harness, function: define(harness, lock=function),
    "unique": lambda harness, function: define(harness, unique=function),
    "Unique": lambda harness, function: define(harness, unique=Unique(key=function)),
    "Limit": lambda harness, function: define(harness, limits=Limit("api", concurrency=1, key=function)),
    "stop": lambda _, function: policy(stop=function),
    "combined stop": lambda _, function: policy(stop=tenacity.stop_after_attempt(3) | function),
    "wait": lambda _, function: policy(wait=function),
    "chained wait": lambda _, function: policy(wait=tenacity.wait_chain(tenacity.wait_none(), function)),
    "not_ready_wait": lambda _, function: policy(not_ready_wait=function),
    "read": lambda harness, function: harness.source("orders", job=define(harness), queue="in", read=function),
    "Fields id": lambda _, function: Fields(id=function),
    "Fields argument": lambda _, function: Fields(arguments={"account": function}),
    "CloudEvents tenant": lambda _, function: CloudEvents(tenant=function),
    "Http id": lambda _, function: Http(path="/", verify=None, id=function),
    "Hmac id": lambda _, function: Hmac(secrets="x", header="Signature", id=function),
    "Hmac greeting": lambda _, function: Hmac(secrets="x", header="Signature", greeting=function),
    "on_reclaim": lambda _, function: reclaim_stale(None, "s", "g", "c", on_reclaim=function, on_dead_letter=print),
    "on_dead_letter": lambda _, function: reclaim_stale(None, "s", "g", "c", on_reclaim=print, on_dead_letter=function),
    "include_name": lambda _, function: exclude_harness_tables(function),
}


def open_harness(url):
    return closing(Harness(Celery("shop", broker="memory://", set_as_current=False), database_url=url))


@pytest.fixture
def offline():
    with open_harness("postgresql://127.0.0.1:1/unused") as harness:
        yield harness


@pytest.mark.parametrize("function", [refuse, partial(refuse), Refuser(), generate], ids=lambda it: type(it).__name__)
@pytest.mark.parametrize("use", USES)
def test_async_function_is_rejected_with_its_def_form(offline, use, function):
    with pytest.raises(HarnessError, match=r"cannot be an async function.* `def \w+\(.*\):`"):
        USES[use](offline, function)


def test_check_warns_of_an_async_signal_receiver(offline):
    signals.task_failure.connect(refuse)
    try:
        found = list(not_awaited.function(Facts(offline, offline.settings, Options())))
    finally:
        signals.task_failure.disconnect(refuse)
    assert found == ["The task_failure receiver refuse is an async function."]


def test_stream_entry_stays_pending_if_its_callback_returns_an_awaitable(redis_url):
    with redis.from_url(redis_url) as client:
        client.xgroup_create("s", "g", mkstream=True)
        client.xadd("s", {"n": 1})
        client.xreadgroup("g", "dead", {"s": ">"})
        reclaim_stale(client, "s", "g", "c", on_reclaim=hidden, on_dead_letter=hidden, min_idle=0)
        assert client.xpending("s", "g")["pending"] == 1


class TestAwaitableAtRunTime:
    @pytest.fixture
    def harness_database_url(self, database):
        return database

    @pytest.fixture
    def harness_app(self, database):
        with open_harness(database) as harness:
            harness.app.conf.harness_on_begin = lambda session, tenant: hidden() if tenant else None
            yield harness

    @pytest.fixture(autouse=True)
    def error_is_logged(self, caplog):
        yield
        errors = [record.getMessage() for record in caplog.get_records("call") if record.levelname == "ERROR"]
        assert any("returned an awaitable" in message for message in errors)

    def test_on_begin_fails_the_attempt(self, harness_app, harness_jobs, harness_session):
        harness_jobs.run(define(harness_app).s().set(tenant="acme"))
        assert "harness_on_begin" in harness_jobs.assert_dead(reason="permanent").error_message
        assert harness_session.scalar(text("SELECT to_regclass('paid')")) is None

    def test_can_replay_does_not_replay(self, harness_app, harness_jobs):
        harness_jobs.run(define(harness_app, KeyError(), retry=(), can_replay=hidden))
        assert harness_jobs.can_replay() is False

    @pytest.mark.parametrize(
        ("options", "reason", "attempts"),
        [
            ({"unknown": hidden, "effects": "external", "time_limit": 60}, "outcome_unknown", 1),
            ({"retry": hidden}, "permanent", 1),
            ({"permanent": hidden}, "exhausted", 5),
            ({"policy": policy(stop=hidden)}, "exhausted", 5),
            ({"policy": policy(stop=tenacity.stop_after_attempt(3) | hidden)}, "exhausted", 3),
            ({"policy": policy(wait=hidden)}, "exhausted", 5),
            ({"policy": policy(wait=tenacity.wait_combine(tenacity.wait_fixed(1), hidden))}, "exhausted", 5),
        ],
    )
    def test_failure_takes_the_safe_side(self, harness_app, harness_jobs, options, reason, attempts):
        harness_jobs.run(define(harness_app, KeyError(), **options))
        harness_jobs.drain()
        assert harness_jobs.assert_dead(reason=reason).attempts == attempts

    @pytest.mark.parametrize("option", ["lock", "unique"])
    def test_job_does_not_run_without_its_key(self, harness_app, harness_jobs, option):
        assert harness_jobs.run(define(harness_app, **{option: lambda account: hidden()})) != Completed()
        harness_jobs.assert_dead(reason="permanent")
