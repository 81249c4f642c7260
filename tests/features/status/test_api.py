"""`harness.status()` and `harness.cancel()` on stored jobs, and their support in the pytest plugin."""

import asyncio
from collections import UserString
from datetime import UTC, datetime
from uuid import uuid4

import pytest
from celery import Celery
from kombu import Exchange, Queue
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Cancelled, Harness, Job, JobState, Progress, UsageError
from harness.features.status.queries import STATUS_COLUMNS
from harness.maintenance.replay import replay
from harness.ops.jobs.cancel import _Canceller
from harness.ops.periodic.actions import run_prune
from harness.schema.tables import tables_of
from harness.store.state import Classifier
from harness.testing import Jobs


class Report(BaseModel):
    at: datetime


@pytest.fixture
def harness(database):
    app = Celery("shop", broker="redis://127.0.0.1:1", set_as_current=False)
    harness = Harness(app, database_url=database)

    @harness.job(name="export", status=True, shared=False)
    def export(session: Session, job: Job, rows: int = 3, swallow: bool = False) -> Report:
        for row in range(rows):
            session.execute(text("INSERT INTO ledger (job_id) VALUES (:id)"), {"id": job.id})
            try:
                job.progress(row + 1, rows)
            except Cancelled:
                if not swallow:
                    raise
        return Report(at=datetime(2030, 1, 1, tzinfo=UTC))

    @harness.job(name="flaky", status=True, atomic=False, shared=False)
    def flaky(job: Job) -> object:
        if job.attempt == 1:
            raise ConnectionError("503")
        return object()

    @harness.job(name="plain", shared=False)
    def plain(session: Session) -> None: ...

    yield harness
    harness.close()
    app.close()


@pytest.fixture
def tasks(harness):
    return harness.app.tasks


@pytest.fixture
def jobs(harness, state):
    with harness.database.engine.connect() as connection, connection.begin() as transaction:
        with Jobs(harness, connection) as entered:
            yield entered
        transaction.rollback()


def enqueue(harness, *args, **options):
    with harness.database.begin() as session:
        return harness.enqueue(session, *args, **options).job_id


def test_delay_stores_the_job_without_the_broker(harness, tasks):
    found = harness.status(tasks["export"].delay().id)
    assert (found.state, found.waiting_for, found.task, found.attempts) == (JobState.waiting, "worker", "export", 0)
    assert harness.status(tasks["export"].apply_async(countdown=60).id).waiting_for == "schedule"


def test_calls_survive_the_loss_of_an_idle_connection(harness, tasks, state):
    others = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
    job_id = tasks["export"].delay().id
    for call in (lambda: tasks["export"].delay(), lambda: harness.status(job_id), lambda: harness.cancel(job_id)):
        assert state.sql(f"SELECT pg_terminate_backend(pid, 60000) {others}")
        assert call()


def test_read_does_not_scan_large_tables(harness, tasks, state):
    job_id = tasks["export"].delay().id
    copied = "service, task, body, headers, properties, queue"
    state.sql(
        f"INSERT INTO core.inbox (job_id, consumer, {copied}) "
        f"SELECT n, 'shop/' || n % 5, {copied} FROM core.inbox, generate_series(1, 30000) n;"
        "INSERT INTO core.processed_jobs (job_id, consumer, state) SELECT job_id, consumer, 'waiting' FROM core.inbox;"
        "ANALYZE core.inbox, core.processed_jobs"
    )
    read = Classifier(tables_of("core")).read("shop", [job_id, "7"], STATUS_COLUMNS)
    [plan] = state.sql(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {read.sql.text}", **read.values)[0][0]
    assert plan["Plan"]["Actual Rows"] == 2
    assert plan["Plan"]["Shared Hit Blocks"] + plan["Plan"]["Shared Read Blocks"] < 150


def test_delay_in_a_sending_block_follows_that_transaction(harness, tasks):
    with Session(harness.database.engine) as session, harness.sending(session):
        job_id = tasks["export"].delay().id
    assert harness.status(job_id) is None


def test_waiting_job_is_cancelled_once(harness, tasks, state):
    job_id = enqueue(harness, tasks["plain"])
    assert [harness.cancel(job_id), harness.cancel(job_id)] == ["cancelled", "cancelled"]
    found = harness.status(job_id)
    assert (found.state, found.dead_letter_id, found.is_finished) == ("cancelled", state.letter(job_id).id, True)
    assert (state.inbox(job_id), len(state.letters())) == (None, 1)


@pytest.mark.parametrize("job_id", ["unknown", "", "a\x00'%:b", "x" * 300, uuid4()], ids=range(5))
def test_unknown_job_has_no_status_and_leaves_no_trace(harness, state, job_id):
    assert (harness.status(job_id), harness.cancel(job_id)) == (None, None)
    assert state.sql("SELECT FROM core.processed_jobs UNION ALL SELECT FROM core.job_outcomes") == []


def test_many_jobs_are_read_in_order_within_a_tenant(harness, tasks):
    ids = [enqueue(harness, tasks["export"], tenant=tenant) for tenant in ("7", "8", None, "7")][::-1]
    assert list(harness.status_many([*ids, "unknown"])) == ids
    assert list(harness.status_many(iter(ids), tenant=7)) == [ids[0], ids[3]]
    assert harness.status_many(ids, tenant="") == harness.status_many([]) == {}
    assert [harness.cancel(job_id, tenant=7) for job_id in ids[:3]] == ["cancelled", None, None]


def test_other_service_knows_nothing_of_the_job(harness, tasks, database):
    other = Harness(Celery("sho", set_as_current=False), database_url=database)
    assert other.status(tasks["export"].delay().id) is None
    other.close()


def test_id_of_several_tasks_needs_the_task(harness, tasks):
    for name in ("export", "plain"):
        enqueue(harness, tasks[name], job_id="order-1")
    for call in (harness.status, harness.cancel):
        with pytest.raises(UsageError, match=r"export, plain\. Pass task="):
            call("order-1")
    assert harness.cancel("order-1", task=tasks["plain"]) == "cancelled"
    assert harness.status("order-1", task="export").state == "waiting"


def test_async_forms_give_the_same_answers(harness, tasks):
    async def use(job_id):
        before, answer = await harness.astatus(job_id), await harness.acancel(job_id)
        return before.state, answer, (await harness.astatus_many([job_id]))[job_id].state

    assert asyncio.run(use(tasks["export"].delay().id)) == ("waiting", "cancelled", "cancelled")


def test_invalid_arguments_are_rejected(harness):
    job = Job("j", "t", "s/t", 1, 1, "j", "q")
    for call in (
        lambda: harness.status(None),
        lambda: harness.status("j", tenant=object()),
        lambda: harness.status("j", task=7),
        lambda: harness.status_many("j"),
        lambda: harness.cancel("j", reason=" "),
        lambda: job.progress("40"),
        lambda: job.progress(float("nan")),
        lambda: job.progress(10**400),
        lambda: job.progress(1, "orders"),
    ):
        with pytest.raises(UsageError):
            call()
    with pytest.raises(UsageError, match="cancelled one by one"):

        @harness.job(status=True, together=10, shared=False)
        def shares(session: Session) -> None: ...


def test_old_grants_still_read_and_cancel_waiting_jobs(harness, tasks, old_grants):
    old_grants()
    harness.database.dispose()
    job_id = tasks["export"].delay().id
    assert (harness.status(job_id).state, harness.cancel(job_id)) == ("waiting", "cancelled")


def test_prune_keeps_the_status_of_a_job_that_is_still_needed(harness, tasks, state):
    waiting = tasks["export"].delay().id
    for job_id in (waiting, "finished"):
        state.sql(
            "INSERT INTO core.job_outcomes (job_id, consumer, service, task, updated_at) "
            "VALUES (:id, 'shop/export', 'shop', 'export', now() - interval '1 year')",
            id=job_id,
        )
    run_prune(harness)
    assert state.sql("SELECT job_id FROM core.job_outcomes") == [(waiting,)]


def test_plugin_shows_status_progress_and_result(harness, tasks, jobs):
    job_id = tasks["export"].delay(20).id
    assert harness.status(job_id).state == "waiting"
    jobs.drain()
    found = harness.status(job_id)
    assert (found.state, found.progress, found.result) == ("done", (20, 20, ""), {"at": "2030-01-01T00:00:00Z"})
    assert jobs.progress == [Progress(number, 20) for number in range(1, 21)]


@pytest.mark.parametrize(("swallow", "reports"), [(False, 2), (True, 3)])
def test_plugin_cancels_a_running_job(harness, tasks, jobs, swallow, reports):
    jobs.cancel_at(2)
    jobs.run(tasks["export"], swallow=swallow, job_id="j")
    assert (harness.status("j").state, len(jobs.progress)) == ("cancelled", reports)
    assert jobs.bind.scalar(text("SELECT count(*) FROM ledger")) == 0
    jobs.replay(job_id="j")
    assert harness.status("j").state == "done"


def test_retry_is_visible_and_a_result_that_is_not_json_is_left_out(harness, tasks, jobs, caplog):
    jobs.run(tasks["flaky"], job_id="j")
    found = harness.status("j")
    assert (found.state, found.waiting_for, found.error) == ("waiting", "retry", "ConnectionError: 503")
    jobs.drain()
    found = harness.status("j")
    assert (found.state, found.result, found.error, found.attempts) == ("done", None, None, 2)
    assert "not JSON" in caplog.text


def test_eager_job_has_its_result(harness, tasks, state):
    tasks["export"].apply(task_id="j", tenant="acme", throw=True)
    assert harness.status("j", tenant="acme").state == "done"
    assert harness.status("j").result == {"at": "2030-01-01T00:00:00Z"}


def test_any_object_can_be_the_progress_message(harness, jobs):
    @harness.job(status=True, shared=False)
    def reports(job: Job) -> None:
        job.progress(1, 2, None)
        job.progress(2, 2, UserString("orders"))

    jobs.run(reports)
    assert jobs.progress == [(1, 2, ""), (2, 2, "orders")]


def test_result_that_is_too_large_is_left_out(harness, tasks, jobs, monkeypatch, caplog):
    monkeypatch.setattr("harness.features.status.option.MAX_RESULT_BYTES", 10)
    jobs.run(tasks["export"], job_id="j")
    assert (harness.status("j").state, harness.status("j").result) == ("done", None)
    assert "Its status has no result" in caplog.text


def test_status_follows_a_replay_to_another_task(harness, tasks, state):
    job_id = tasks["export"].delay().id
    harness.cancel(job_id)
    state.sql(
        "INSERT INTO core.job_progress (job_id, consumer, service, task, run, worker, binding, attempt) "
        "VALUES (:id, 'shop/export', 'shop', 'export', 1, 'w', true, 1)",
        id=job_id,
    )
    to = harness.destination("plain", None)
    replay(harness.database, harness.store, "shop", state.letter(job_id).id, "ada", harness.events, to=to)
    assert (harness.status(job_id).task, harness.cancel(job_id)) == ("plain", "cancelled")


@pytest.mark.parametrize(
    ("kind", "binding", "is_stored"),
    [
        ("direct", "feed.import", True),
        ("topic", "feed.#", True),
        ("topic", "#.*.import", True),
        ("topic", "mail.#", False),
        ("direct", "feed.#", False),
        ("fanout", "feed.import", False),
    ],
)
def test_job_routed_through_an_exchange_is_stored_for_its_queue(harness, tasks, state, kind, binding, is_stored):
    queue = Queue("feeds", Exchange("media", kind), binding)
    job_id = tasks["export"].apply_async(queue=queue, exchange="media", routing_key="feed.import").id
    assert (harness.status(job_id) is not None) == is_stored
    assert state.sql("SELECT queue FROM core.inbox") == [("feeds",)]


def test_job_that_was_dropped_at_its_expiry_says_so(harness, state):
    state.sql("INSERT INTO core.processed_jobs (job_id, consumer, state) VALUES ('j', 'shop/export', 'dead')")
    assert (harness.status("j").state, "expired" in harness.status("j").error) == ("failed", True)


def test_job_cancelled_before_its_start_has_made_no_attempt(harness, tasks):
    job_id = tasks["export"].delay().id
    assert harness.cancel(job_id) == "cancelled"
    assert harness.status(job_id).attempts == 0


def test_job_that_is_deferred_during_its_cancellation_is_cancelled_at_once(harness, tasks, state, monkeypatch):
    job_id = tasks["export"].apply_async(countdown=3600).id
    cancel_waiting, found_busy = _Canceller.cancel_waiting, [False]
    monkeypatch.setattr("harness.ops.jobs.cancel._will_bind", lambda harness, name: False)
    monkeypatch.setattr(
        _Canceller, "cancel_waiting", lambda *given: found_busy.pop() if found_busy else cancel_waiting(*given)
    )
    assert harness.cancel(job_id) == "cancelled"
    assert state.letter(job_id).reason == "revoked"


def test_job_waits_as_soon_as_its_retry_is_recorded(harness, jobs, monkeypatch):
    @harness.job(name="refused", status=True, shared=False)
    def refused(session: Session) -> None:
        raise ConnectionError("503")

    monkeypatch.setattr("harness.delivery.leases.release", lambda *_, **__: None)  # as if the worker had died here
    jobs.run(refused, job_id="j")
    assert harness.status("j").waiting_for == "retry"
