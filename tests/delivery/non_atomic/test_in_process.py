"""Definitions, eager runs, the pytest plugin, and `once()` on each kind of session."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest
from celery import Celery
from sqlalchemy import create_engine, make_url, orm, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from harness import Batch, Harness, HarnessError, Job, UsageError
from harness.db.errors import DatabaseUnavailable
from harness.delivery.non_atomic import NonAtomicAttempt
from harness.failures.failure import Failure, Kind, Reason
from harness.maintenance.prune import DAY, prune
from harness.ops.periodic.actions import PRUNERS
from harness.outcomes.outcome import Completed
from harness.schema.migrations import downgrade
from harness.testing import Jobs
from tests.rigs.dead_letters import arrival
from tests.rigs.workers import until


def takes_session(session: orm.Session): ...
def takes_batch(items: Batch[int]): ...
def takes_nothing(): ...


def commits(job: Job):
    job.commit()


@pytest.mark.parametrize(
    ("function", "options", "message"),
    [
        (takes_session, {}, "cannot take the session 'session'"),
        (takes_batch, {}, "cannot be combined with together= or Batch"),
        (takes_nothing, {"together": 5}, "cannot be combined with together= or Batch"),
        (takes_nothing, {"defer_commits": True}, "Remove defer_commits"),
        (commits, {}, r"job.commit\(\) cannot be combined with atomic=False"),
    ],
)
def test_invalid_definition_is_rejected(function, options, message):
    harness = Harness(Celery(broker="memory://", set_as_current=False), database_url="postgresql:///none")
    with pytest.raises(HarnessError, match=message):
        harness.job(shared=False, atomic=False, **options)(function)


@pytest.fixture
def engine(database, state):
    made = create_engine(make_url(database).set(drivername="postgresql+psycopg2"))
    yield made
    made.dispose()


@pytest.fixture
def sessions(engine):
    return orm.sessionmaker(engine)


@pytest.fixture
def harness(sessions):
    with closing(Harness(Celery("tests", broker="memory://", set_as_current=False), sessions=sessions)) as made:
        yield made


@pytest.fixture
def imports(harness, sessions):
    @harness.job(atomic=False, lock="import", shared=False)
    def imports(job: Job, fail_at: int | None = None):
        for row in range(3):
            with sessions.begin() as session:
                if harness.once(session, f"row:{row}"):
                    session.execute(text("INSERT INTO ledger (job_id) VALUES (:id)"), {"id": job.id})
            job.checkpoint(row)
            if row == fail_at and job.attempt == 1:
                raise OSError("failed")
        return job.state

    return imports


def test_eager_run_keeps_its_commits_and_is_deduplicated(imports, state):
    assert isinstance(imports.apply((1,), task_id="a").result, OSError)
    assert (state.effects("a"), state.fence("a")) == (2, None)
    assert [imports.apply(task_id="a").result for _ in range(2)] == [2, 2]
    assert (state.effects("a"), state.fence("a"), state.sql("SELECT FROM core.holders")) == (3, "done", [])


def test_plugin_runs_and_retries_the_job(harness, imports, engine):
    with engine.connect() as connection, connection.begin(), Jobs(harness, connection) as jobs:
        jobs.run(imports, 1, job_id="a")
        assert [ran.outcome for ran in jobs.drain()] == [Completed(2, attempt=2)]
        assert connection.scalar(text("SELECT count(*) FROM ledger")) == 3


def test_eager_run_takes_its_lock_in_the_plugins_transaction(harness, imports, engine):
    with engine.connect() as connection, connection.begin(), Jobs(harness, connection):
        assert imports.apply(task_id="a").get() == 2
        assert connection.scalar(text("SELECT count(*) FROM core.holders")) == 0


def test_direct_call_of_a_task_always_runs_the_step(harness, sessions):
    @harness.app.task(shared=False)
    def step():
        with sessions.begin() as session:
            return harness.once(session, "step")

    assert [step(), step()] == [True, True]
    assert [step.apply(task_id="a").get(), step.apply(task_id="a").get()] == [True, False]


@pytest.mark.parametrize("is_job", [False, True])
def test_task_that_another_calls_as_a_function_uses_its_callers_fences(harness, sessions, is_job):
    define = partial(harness.job, atomic=False) if is_job else harness.app.task
    answers = []

    @define(name=f"inner_{is_job}", shared=False)
    def inner(caller_id=None):
        with sessions.begin() as session:
            answers.append(harness.once(session, "row:1", job_id=caller_id))

    @define(name="outer", shared=False)
    def outer(caller_id=None):
        inner(caller_id)
        raise OSError("failed")

    inner()
    for _ in range(2):
        outer.apply(("a",), task_id="a")
    for _ in range(2):
        outer.apply(task_id="b")
    assert answers == [True, True, False, True, False]


@pytest.mark.parametrize("kind", ["session", "scoped", "connection", "bound"])
def test_fence_follows_the_callers_transaction(harness, engine, sessions, kind):
    results = []
    for end in ("rollback", "commit", "commit"):
        with engine.connect() as connection:
            made = {
                "session": sessions,
                "scoped": lambda: orm.scoped_session(sessions),
                "connection": lambda: connection,
            }
            session = made.get(kind, lambda: orm.Session(connection))()
            results.append(harness.once(session, "step", job_id="a"))
            getattr(session, end)()
    assert results == [True, True, False]


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
def test_asynchronous_session_must_be_awaited(harness, database, driver):
    async def run():
        engine = create_async_engine(make_url(database).set(drivername=f"postgresql+{driver}"))
        async with AsyncSession(engine) as session, session.begin():
            with pytest.raises(UsageError, match="must be awaited"):
                bool(harness.once(session, "step", job_id="a"))
            first = await harness.once(session, "step", job_id="a")
        async with engine.connect() as connection:
            second = await harness.once(connection, "step", job_id="a")
        async with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
            with pytest.raises(UsageError, match="autocommit mode"):
                await harness.once(connection, "other", job_id="a")
        await engine.dispose()
        return first, second

    assert asyncio.run(run()) == (True, False)


@pytest.mark.parametrize(
    ("isolation", "end", "expected"),
    [("READ COMMITTED", "commit", False), ("READ COMMITTED", "rollback", True), ("REPEATABLE READ", "commit", "40001")],
)
def test_concurrent_duplicate_waits_for_the_first_transaction(harness, engine, state, isolation, end, expected):
    def duplicate():
        try:
            with engine.execution_options(isolation_level=isolation).begin() as connection:
                return harness.once(connection, "step", job_id="a")
        except OperationalError as error:
            return error.orig.pgcode

    with ThreadPoolExecutor(1) as pool, engine.connect() as first:
        assert harness.once(first, "step", job_id="a")
        second = pool.submit(duplicate)
        until(
            lambda: state.sql(
                "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
            )
        )
        getattr(first, end)()
        assert second.result() == expected


def test_any_text_is_a_distinct_name(harness, sessions):
    names = ["a\x00b", "a\x00c", "\ud800", "é" * 9000 + "1", "é" * 9000 + "2", "'; DROP TABLE ledger; -- :name %s"]
    for expected in (True, False):
        with sessions.begin() as session:
            assert [harness.once(session, name, job_id="a") for name in names] == [expected] * len(names)


@pytest.mark.parametrize(
    ("arguments", "options", "message"),
    [
        (("",), {"job_id": "a"}, "name must be a non-empty string"),
        ((7,), {"job_id": "a"}, "name must be a non-empty string"),
        ((), {"job_id": "a"}, "name must be a non-empty string"),
        (("step",), {"job_id": 7.5}, "job_id must be a non-empty string"),
        (("step",), {}, "outside a task"),
    ],
)
def test_invalid_call_is_rejected(harness, sessions, arguments, options, message):
    with sessions.begin() as session, pytest.raises(UsageError, match=message):
        harness.once(session, *arguments, **options)


def test_session_is_required_without_django(harness):
    with pytest.raises(UsageError, match="A session is required"):
        harness.once("step", job_id="a")


def test_missing_migration_is_named(harness, sessions, database):
    downgrade(database, revision="0028")
    with sessions() as session, pytest.raises(HarnessError, match="harness migrate"):
        harness.once(session, "step", job_id="a")


def test_fences_are_pruned_once_nothing_can_run_the_task_again(place, state):
    state.sql("""
        INSERT INTO core.once_fences SELECT 'tests', id, 'tests/' || task, 'step', 1, now() - days * interval '1 day'
        FROM (VALUES ('recent', 'a', 6), ('ended', 'a', 8), ('just done', 'a', 30), ('waiting', 'a', 30),
            ('running', 'a', 30), ('dead', 'a', 30), ('suffixed', 'a', 30), ('forgotten', 'brief', 2)
        ) v (id, task, days)
        UNION ALL SELECT 'tests', 'many ' || n, 'tests/a', 'step', 1, '2020-01-01' FROM generate_series(1, 2500) n
        UNION ALL SELECT 'other', 'other service', 'other/a', 'step', 1, '2020-01-01';
        INSERT INTO core.processed_jobs (job_id, consumer, state, processed_at)
        VALUES ('just done', 'tests/a', 'done', now()), ('waiting', 'tests/a', 'claimed', '2020-01-01');
        INSERT INTO core.tracked_runs (id, service, worker, task, job_id, queue, attempt, body, headers, properties,
            leased_until) VALUES ('1', 'tests', 'w', 'a', 'running', 'q', 1, '', '', '', now())
    """)
    with place.database.begin() as session:
        for job_id in ("dead", "suffixed~1"):
            failures = [Failure(Kind.permanent, "E", "m").to_dict()]
            details = {
                "reason": Reason.permanent,
                "attempts": 1,
                "deliveries": 1,
                "failures": failures,
                "payload": None,
            }
            place.store.dead_letters.write(session, arrival(job_id, service="tests"), **details)
    prune(place.database, place.store, "tests", 7 * DAY, 7 * DAY, place.events, PRUNERS, remember={"tests/brief": DAY})
    kept = {row[0] for row in state.sql("SELECT job_id FROM core.once_fences")}
    assert kept == {"recent", "just done", "waiting", "running", "dead", "suffixed", "other service"}


def test_outage_during_a_checkpoint_consumes_no_attempt(harness, imports, engine, monkeypatch):
    def fail(*_):
        raise DatabaseUnavailable("the server is down")

    monkeypatch.setattr(NonAtomicAttempt, "_commit_checkpoint", fail)
    with engine.connect() as connection, connection.begin(), Jobs(harness, connection) as jobs:
        outcome = jobs.run(imports, job_id="a")
    assert (outcome.failure.kind, outcome.spends_attempt) == (Kind.not_ready, False)
