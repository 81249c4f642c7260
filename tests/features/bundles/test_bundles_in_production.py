"""Bundles and shared transactions with Sentry, signal receivers, a result backend and process recycling."""

import json
from collections import Counter
from contextlib import contextmanager
from uuid import uuid4

import pytest
from sqlalchemy.orm import Session

from harness import Harness
from tests.rigs.held import held
from tests.rigs.workers import ForkedWorker, State, client, until

pytestmark = pytest.mark.slow
PASSIVE = ["tests", "sentry_sdk"]
SUCCESS = ["prerun", "handler", "success with 1 committed", "postrun SUCCESS", "sentry transaction"]


class Rig:
    def __init__(self, worker, sender, state, journal):
        self.worker, self.sender, self.state, self.journal = worker, sender, state, journal

    def run(self, *jobs):
        """Make the `(task, action)` pairs wait together, and return their IDs once they have ended."""
        with held(self.worker, self.sender) as ids:
            ids += [self.sender.send_task(task, [action]).id for task, action in jobs]
        return self.wait(ids)

    def wait(self, ids):
        until(lambda: all(map(self.state.settled, ids)), 60, "all jobs end")
        with held(self.worker, self.sender):  # the process has finished reporting
            return ids

    def seen(self, job_id):
        return [what for whose, what in map(json.loads, self.journal.read_text().splitlines()) if whose == job_id]

    def count(self, ids, field):
        rows = self.state.sql("SELECT note FROM ledger WHERE job_id = ANY(:ids)", ids=ids)
        return Counter(row.note.split()[("pid", "transaction", "bundled").index(field)] for row in rows)

    def result(self, job_id):
        return self.sender.backend.get_task_meta(job_id)["result"]


@contextmanager
def running(servers, folder, **settings):
    broker, database = servers.redis_url(), servers.databases().make()
    state, sender = State(database), client(broker)
    sender.conf.result_backend = broker
    worker = ForkedWorker(
        broker,
        database,
        folder / "worker.log",
        concurrency=1,
        options=["-I", "tests.rigs.apps.bundling,tests.features.bundles.bundled_jobs"],
        worker_prefetch_multiplier=32,
        broker_transport_options={"visibility_timeout": 3600},
        harness_lease=300,
        result_backend=broker,
        test_journal=str(folder / "journal"),
        **settings,
    )
    try:
        yield Rig(worker.start(), sender, state, folder / "journal")
    finally:
        worker.end()
        sender.close()
        state.close()
        servers.databases().drop(database)


@pytest.fixture(scope="module")
def rig(servers, tmp_path_factory):
    with running(servers, tmp_path_factory.mktemp("bundles"), harness_passive_receivers=PASSIVE) as made:
        yield made


def test_different_tasks_are_bundled_and_each_is_observed(rig):
    ids = rig.run(("first", "a"), ("second", "b"))
    assert rig.count(ids, "bundled") == {"True": 2}
    assert len(rig.count(ids, "transaction")) == 2
    assert [rig.seen(job_id) for job_id in ids] == [SUCCESS, SUCCESS]
    assert [rig.result(job_id) for job_id in ids] == ["a", "b"]


def test_fence_keeps_none_and_other_results(rig):
    ids = rig.run(("first", ""), ("first", "a"), ("first", "fail"))
    kept = dict(rig.state.sql("SELECT job_id, convert_from(result, 'UTF8') FROM core.processed_jobs"))
    assert [kept[job_id] for job_id in ids] == ["null", '"a"', None]


def test_crash_does_not_repeat_earlier_jobs_or_their_signals(rig):
    before, failed, crashed, after = rig.run(*(("first", action) for action in ("ok", "fail", "crash", "ok")))
    assert rig.count([before], "bundled") == {"True": 1}
    assert rig.seen(before) == rig.seen(after) == SUCCESS
    assert rig.seen(failed).count("prerun") == 1
    assert rig.state.letter(crashed).reason == "crashed"


@pytest.mark.parametrize("task", ["together", "batch"])
def test_shared_transaction_reports_each_job_after_commit(rig, task):
    ids = rig.run(*[(task, "ok")] * 4)
    assert [*rig.count(ids, "transaction").values()] == [4]
    for job_id in ids:
        assert (sorted(rig.seen(job_id)), rig.result(job_id)) == (sorted(SUCCESS), "ok")
    kept = rig.state.sql("SELECT result FROM core.processed_jobs WHERE job_id = ANY(:ids)", ids=ids)
    assert [bytes(row.result) for row in kept] == [b'"ok"'] * 4


@pytest.mark.parametrize("task", ["together", "batch"])
def test_failure_in_shared_transaction_is_reported_like_a_single_one(rig, task):
    [alone] = rig.run((task, "fail"))
    before, failed, after = rig.run((task, "ok"), (task, "fail"), (task, "ok"))

    def reports(job_id):
        return [what for what in rig.seen(job_id) if what != "handler"]

    assert reports(failed) == reports(alone)
    assert {"sentry error", "postrun FAILURE"} <= set(reports(failed))
    assert reports(before) == reports(after) == [what for what in SUCCESS if what != "handler"]


def test_after_commit_listener_in_shared_transaction_sees_its_own_task(rig):
    ids = rig.run(("instrumented", "a"), ("instrumented", "b"))
    assert len(rig.count(ids, "transaction")) == 1
    assert [rig.seen(job_id).count("after commit") for job_id in ids] == [1, 1]


def test_sentry_gets_each_jobs_own_tags_from_a_shared_transaction(rig):
    ids = rig.run(("instrumented", "a"), ("instrumented", "b"))
    assert len(rig.count(ids, "transaction")) == 1
    for job_id, own in zip(ids, ("own-a", "own-b"), strict=True):
        [run] = rig.seen(f"sentry {job_id}")
        assert (run["name"], run["status"]) == ("instrumented", "ok")
        assert [tag for tag in run["data"] if tag.startswith("own")] == [own]


def test_sentry_error_from_a_shared_transaction_has_the_jobs_own_breadcrumbs(rig):
    _, failed = rig.run(("instrumented", "a"), ("instrumented", "fail"))
    error = next(event for event in rig.seen(f"sentry {failed}") if event.get("level") == "error")
    assert [crumb["message"] for crumb in error["breadcrumbs"]["values"] if crumb["category"] == "own"] == ["fail"]
    assert [tag for tag in error["tags"] if tag.startswith("own")] == ["own-fail"]


def test_custom_json_type_is_decoded_just_before_its_job_runs(rig):
    ids = rig.run(*[("increments", {"__type__": "counter", "__value__": ""})] * 3)
    assert rig.count(ids, "bundled") == {"True": 3}
    assert [rig.result(job_id) for job_id in ids] == [1, 2, 3]


@pytest.mark.parametrize(("task", "transactions"), [("first", 3), ("together", 1), ("batch", 1)])
def test_enqueued_jobs_are_bundled(rig, task, transactions):
    with client(rig.sender.conf.broker_url) as app, held(rig.worker, rig.sender) as ids:
        harness = Harness(app, service="tests", database_url=rig.worker.environment["HARNESS_DATABASE_URL"])

        @harness.job(name=task, shared=False)
        def job(action: str) -> None: ...

        ids += [uuid4().hex for _ in range(3)]
        with Session(rig.state.engine.execution_options(isolation_level="READ COMMITTED")) as session, session.begin():
            for job_id in ids:
                harness.enqueue(session, job.s("ok"), job_id=job_id)
    rig.wait(ids)
    assert (rig.count(ids, "bundled"), len(rig.count(ids, "transaction"))) == ({"True": 3}, transactions)


def test_max_tasks_per_child_counts_jobs(servers, tmp_path):
    with running(servers, tmp_path, worker_max_tasks_per_child=4) as rig:
        ids = rig.run(*[("first", "ok")] * 9)
        assert rig.count(ids, "bundled") == {"True": 9}
        assert sorted(rig.count(ids, "pid").values()) == [2, 3, 4]  # the first process also ran the holding task


def test_undeclared_prerun_receiver_runs_before_each_handler(servers, tmp_path):
    with running(servers, tmp_path) as rig:
        assert [rig.seen(job_id) for job_id in rig.run(*[("together", "ok")] * 3)] == [SUCCESS] * 3
        rig.worker.wait_for_log("tests.rigs.apps.production.on_prerun")


def test_each_job_in_shared_transaction_has_its_full_time_limit(servers, tmp_path):
    with running(servers, tmp_path, harness_passive_receivers=PASSIVE, test_start_window=0.25) as rig:
        ids = rig.run(*[("limited", "slow")] * 8)
        assert rig.count(ids, "bundled")["True"] > 0
        assert [(rig.state.effects(job_id), rig.seen(job_id).count("handler")) for job_id in ids] == [(1, 1)] * 8


def test_bundle_that_is_stopped_before_its_first_job_still_makes_progress(servers, tmp_path):
    with running(servers, tmp_path, harness_passive_receivers=PASSIVE, test_start_window=0.25) as rig:
        ids = rig.run(*[("validates", 0.3)] * 4)
        assert [rig.state.effects(job_id) for job_id in ids] == [1] * 4


def test_sentry_tracing_keeps_each_handler_inside_its_own_trace(servers, tmp_path):
    with running(servers, tmp_path, harness_passive_receivers=["tests"]) as rig:
        for task in ("together", "batch"):
            ids = rig.run(*[(task, "ok")] * 3)
            assert rig.count(ids, "bundled") == {"True": 3}
            assert [rig.seen(job_id) for job_id in ids] == [SUCCESS] * 3
        rig.worker.wait_for_log("because sentry_sdk runs around each handler")
