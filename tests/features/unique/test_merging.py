"""What a survivor inherits: the backoff, the failures and the priority. Jobs of different queues stay apart."""

import pytest
import tenacity
from sqlalchemy import text

from harness import NotReady, Policy, RetryLater, Unique
from harness.brokers.messages import get_priority
from harness.features.unique.queries import UniqueJobs
from harness.features.unique.relay_filter import UniqueFilter
from harness.outcomes.outcome import Completed, Dead, Deferred
from harness.store.fence import Key
from tests.features.limits.lines import line
from tests.features.unique.definitions import attempts, define, fail, refuse_first_version

__all__ = ["define", "line"]

ORDERS = pytest.mark.parametrize(("highest_first", "urgent", "other"), [(True, 9, 3), (False, 3, 9), (False, None, 6)])


def test_runs_that_sends_bring_forward_use_no_attempt(define, harness_jobs):
    index = define(act=lambda job, version: version < 6 and fail(job, version), policy=attempts(2))
    *failed, last = [harness_jobs.run(index, 1, version) for version in range(7)]
    assert [outcome.spends_attempt for outcome in failed] == [True, *[False] * 5]
    assert last == Completed(None, 2)


def test_job_that_always_fails_dies_on_schedule_under_steady_sends(define, harness_jobs):
    index, seconds = define(act=fail, policy=attempts(3)), 0
    outcomes = [harness_jobs.run(index, 1)]
    while not isinstance(outcomes[-1], Dead) and seconds < 300:
        harness_jobs.run(index, 1)
        outcomes += [ran.outcome for ran in harness_jobs.advance(20)]
        seconds += 20
    assert (seconds, harness_jobs.assert_dead(index).attempts) == (120, 3)


def test_permanent_error_in_an_early_run_is_final(define, harness_jobs):
    index = define(act=lambda job, version: refuse_first_version(job, version) or fail(job, version))
    assert [type(harness_jobs.run(index, 1, version)) for version in range(2)] == [Deferred, Dead]


def pause_first_version(job, version):
    if version == 0:
        raise RetryLater(60)


@pytest.mark.parametrize("debounce", [0, 5])
def test_retry_later_holds_whatever_is_sent(define, harness, harness_jobs, harness_session, debounce):
    index = define(Unique("{doc_id}", debounce=debounce), act=pause_first_version)
    index.delay(1, 0)
    assert len(harness_jobs.advance(debounce)) == 1
    index.delay(1, 1)
    assert harness_jobs.advance(30) == []
    harness.enqueue(harness_session, index, 1, 2)
    assert harness_jobs.advance(29) == []
    harness_jobs.advance(1)
    assert index.runs == [(1, 0), (1, 2)]


def test_retry_later_holds_a_job_that_was_sent_during_the_run(define, harness, harness_jobs):
    def act(job, version):
        if version == 0:
            with harness.send_immediately():
                index.delay(1, 1)
            raise RetryLater(60)

    index = define(act=act)
    index.delay(1, 0)
    assert len(harness_jobs.advance(59)) == 1
    harness_jobs.advance(1)
    assert index.runs == [(1, 0), (1, 1)]


@pytest.mark.parametrize(("error", "name"), [(ConnectionError, "failed_after"), (NotReady, "not_ready_after")])
def test_merge_keeps_the_time_of_the_first_failure(define, harness_jobs, harness_session, error, name):
    def act(job, version):
        raise error("down")

    index = define(act=act, policy=Policy(wait=tenacity.wait_fixed(600), reason="tests"))
    with harness_jobs.running(index, 1):
        harness_jobs.run(index, 1, 1)
    # An hour-old job is kept out of the line until a later one has failed.
    aside = "queue = 'aside', leased_until = now() + interval '1 h', relay_error = 'paused'"
    harness_session.execute(text(f"UPDATE core.inbox SET created_at = now() - interval '1 h', {aside}"))
    harness_jobs.run(index, 1, 2)
    harness_session.execute(text("UPDATE core.inbox SET queue = 'bank'"))
    harness_jobs.run(index, 1, 3)
    since_first = f"extract(epoch FROM now() - created_at)::float8 - (failures -> -1 ->> '{name}')::float8"
    assert harness_session.scalars(text(f"SELECT {since_first} FROM core.inbox")).all() == [pytest.approx(0, abs=60)]


def test_jobs_of_different_queues_neither_merge_nor_overlap(define, harness_jobs):
    index = define()
    with harness_jobs.running(index, 1):
        for version, queue in enumerate(["urgent", "bulk"] * 2):
            index.apply_async((1, version), queue=queue)
        assert harness_jobs.drain() == []
    harness_jobs.drain()
    assert sorted(index.runs) == [(1, 2), (1, 3)]


def test_job_does_not_wait_behind_one_of_another_queue(define, harness_jobs, harness_session):
    index = define()
    with harness_jobs.running(index, 1):
        index.apply_async((1, 0), queue="bulk")
        harness_jobs.drain()
    parked = "relay_error = 'waits for: unique:index: doc:1', leased_until = now() + interval '1 h'"
    harness_session.execute(text(f"UPDATE core.inbox SET {parked}, created_at = now() - interval '1 h'"))
    assert isinstance(harness_jobs.run(index, 1, 1), Completed)


@ORDERS
def test_survivor_keeps_the_more_urgent_priority(define, harness, harness_jobs, highest_first, urgent, other):
    harness.highest_first, index = highest_first, define()
    with harness_jobs.running(index, 1):
        for priority in (other, urgent, other):
            index.apply_async((1,), priority=priority)
        harness_jobs.drain()
        [row] = [job.row for job in harness_jobs.rows() if job.row]
    assert row.priority == get_priority(row.message) == (urgent or 0)


@pytest.fixture
def work(harness):
    @harness.job(name="work", shared=False, unique="{key}")
    def work(key: str) -> None: ...

    return work


def test_relay_publishes_one_job_for_each_queue(work, line):
    job_ids = line.send([work.s("a").set(queue=queue) for queue in ["urgent", "bulk"] * 5])
    assert {row.job_id for row in line.published} == {*job_ids[-2:]}


@ORDERS
def test_relay_publishes_a_survivor_with_the_more_urgent_priority(work, line, highest_first, urgent, other):
    line.relay.dispatcher.prefilter.highest_first = highest_first
    *_, survivor = line.send([work.s("a").set(priority=priority) for priority in (urgent, other, other)])
    published = line.published + line.review()
    assert [(row.job_id, get_priority(row.message)) for row in published] == [(survivor, urgent or 0)]


def test_relay_does_not_publish_a_survivor_during_a_retry_later(work, line):
    line.send([work.s("a")])
    line.read("""UPDATE core.inbox SET leased_until = NULL, available_at = now() + interval '1 h', generation = 7,
        attempts = 1, dispatches = 0, deliveries = 0, failures = '[{"kind": "retry_later"}]' RETURNING 1""")
    [survivor] = line.send([work.s("a")])
    assert len(line.published) == 1
    assert line.read("SELECT job_id FROM core.inbox WHERE available_at > now() + interval '50 min'") == [survivor]


def test_survivor_waits_for_jobs_that_a_relay_has_registered_but_not_merged(harness, work, line, monkeypatch):
    *_, survivor = line.send([work.s("a"), work.s("a")])
    monkeypatch.setattr(UniqueFilter, "_merge", lambda *_: None)
    for key in "ba":
        line.send([work.s(key)])
        with harness.database.begin() as session:
            has_more = harness.store.get(UniqueJobs).may_have_more(session, Key(survivor, work.spec.consumer), None)
        assert has_more == (key == "a")
