"""Unique jobs of both kinds, through the pytest plugin."""

from functools import partial

import pytest
import tenacity
from sqlalchemy import text

from harness import Permanent, Policy, Unique
from harness.features.unique.queries import UniqueJobs
from harness.maintenance.replay import replay
from harness.ops.jobs import steer
from harness.ops.letters.edit import edit
from harness.outcomes.outcome import Completed, Dead, Deferred
from harness.relay.reaper import Reaper
from harness.store.dead_letters import Destination
from tests.features.unique.definitions import attempts, define, fail, refuse_first_version

__all__ = ["define"]


def test_single_job_runs(define, harness_jobs):
    assert harness_jobs.run(define(), 1) == Completed()


def test_waiting_jobs_merge_into_the_newest_however_they_were_sent(define, harness, harness_jobs, harness_session):
    index = define()
    first = index.delay(1, 1)
    harness.app.send_task("index", kwargs={"doc_id": 1, "version": 2})
    harness.enqueue(harness_session, index, 1, 3)
    last = index.delay(doc_id=1, version=4)
    index.delay(2)
    assert len(harness_jobs.drain()) == 2
    assert sorted(index.runs) == [(1, 4), (2, 0)]
    assert (harness_jobs.merged_into(first.id), harness_jobs.merged_into(last.id)) == (last.id, None)


def test_enqueued_jobs_merge(define, harness, harness_jobs, harness_session):
    index = define()
    for version in range(3):
        harness.enqueue(harness_session, index, 1, version)
    harness_jobs.advance(0)
    assert index.runs == [(1, 2)]


def test_running_job_does_not_swallow_its_successor(define, harness_jobs):
    index = define()
    with harness_jobs.running(index, 1):
        for version in range(5):
            index.delay(1, version)
        assert harness_jobs.drain() == []
    harness_jobs.advance(0)
    assert index.runs == [(1, 4)]


def test_keys_are_scoped_by_tenant(define, harness_jobs):
    index = define()
    for tenant in ("acme", "globex", None, "acme"):
        index.apply_async((1,), tenant=tenant)
    assert len(harness_jobs.drain()) == 3


def test_default_key_is_the_arguments(define, harness_jobs):
    index = define(Unique())
    index.delay(1)
    index.delay(doc_id="1", version=0)
    index.delay(1, 2)
    harness_jobs.drain()
    assert sorted(index.runs) == [(1, 0), (1, 2)]


def test_key_of_none_exempts_a_job(define, harness_jobs):
    index = define(lambda doc_id: None)
    index.delay(1)
    index.delay(1)
    assert len(harness_jobs.drain()) == 2


def test_debounce_waits_for_a_quiet_period(define, harness_jobs):
    index = define(Unique("{doc_id}", debounce=5, max_wait=60))
    for version in range(3):
        index.delay(1, version)
        assert harness_jobs.advance(4) == []
    harness_jobs.advance(1)
    assert index.runs == [(1, 2)]


def test_max_wait_bounds_a_debounce(define, harness_jobs):
    index = define(Unique("{doc_id}", debounce=5, max_wait=10))
    for version in range(6):
        index.delay(1, version)
        harness_jobs.advance(4)
    assert index.runs == [(1, 2), (1, 5)]


def test_job_starts_although_another_of_its_key_is_always_being_decided(define, harness_jobs, monkeypatch):
    index, lock_waiting, screenings = define(), UniqueJobs.lock_waiting, []

    def leave_one_out(jobs, session, *key):
        screenings.append(key)
        session.execute(text("UPDATE core.unique_jobs SET turn_at = turn_at - interval '25 s'"))
        return lock_waiting(jobs, session, *key)[0], len(screenings) > 10

    monkeypatch.setattr(UniqueJobs, "lock_waiting", leave_one_out)
    index.delay(1)
    index.delay(1)  # a job that is alone under its key looks for no others
    harness_jobs.advance(5)
    assert index.runs == [(1, 0)]
    assert 1 < len(screenings) <= 4


def test_skip_drops_and_records_jobs_only_while_one_runs(define, harness_jobs, harness_session):
    index = define(Unique("{doc_id}", while_running="skip"))
    with harness_jobs.running(index, 1):
        skipped = index.delay(1, 1)
        harness_jobs.drain()
    index.delay(1, 2)
    harness_jobs.drain()
    assert index.runs == [(1, 2)]
    assert harness_session.scalars(text("SELECT job_id FROM core.merged_jobs WHERE skipped")).all() == [skipped.id]


def test_retry_with_new_arguments_is_not_merged_under_its_old_key(harness, harness_jobs):
    pages = []

    @harness.job(name="sync", shared=False, unique=Unique(), atomic=False, bind=True)
    def sync(self, page: int) -> None:
        pages.append(page)
        if len(pages) == 1:
            self.retry(args=(2,), countdown=60)

    harness_jobs.run(sync, 1)
    sync.delay(1)
    harness_jobs.drain()
    assert pages == [1, 1, 2]


def test_retry_with_new_arguments_keeps_the_expiry_of_merged_jobs(harness, harness_jobs):
    expiries = []

    @harness.job(name="sync", shared=False, unique=Unique("all"), atomic=False, bind=True)
    def sync(self, page: int) -> None:
        expiries.append(self.request.expires)
        if page == 2:
            self.retry(args=(3,), countdown=60)

    with harness_jobs.running(sync, 0):
        sync.apply_async((1,))
        sync.apply_async((2,), expires=600)
        harness_jobs.drain()
    harness_jobs.drain()
    assert [expires is None for expires in expiries] == [False, True]


def test_survivor_starts_without_a_checkpoint(define, harness, harness_jobs):
    states = []

    def act(job, version):
        states.append(job.state)
        job.checkpoint("half")
        if len(states) < 3:
            raise ConnectionError

    index = define(act=act, policy=attempts(5))
    harness_jobs.run(index, 1, 2)
    harness_jobs.advance(60)
    index.apply_async((1, 1), headers={"harness_sent_at": harness_jobs.rows()[0].row.created_at.isoformat()})
    harness_jobs.drain()
    assert (states, index.runs) == ([None, "half", None], [(1, 2)] * 3)


def test_dead_letter_frees_the_key_and_its_replay_does_not_displace_newer_arguments(define, harness_jobs):
    index = define(act=refuse_first_version)
    assert isinstance(harness_jobs.run(index, 1, 1, job_id="old"), Dead)
    with harness_jobs.running(index, 1):
        harness_jobs.run(index, 1, 2, job_id="new")
        harness_jobs.replay(index)
    harness_jobs.drain()
    assert index.runs == [(1, 1), (1, 2)]
    assert harness_jobs.merged_into("old") == "new"
    assert all(job.letter is None or job.letter.resolved_at for job in harness_jobs.rows())


@pytest.mark.parametrize("by_name", [False, True], ids=["with a time", "without one"])
def test_edited_replay_does_not_displace_newer_arguments(define, harness, harness_jobs, by_name):
    index = define(act=refuse_first_version)
    dead = harness_jobs.run(index, 1, 1, job_id="old")
    with harness_jobs.running(index, 1):
        (partial(harness.app.send_task, "index") if by_name else index.apply_async)((1, 5), task_id="new")
        harness_jobs.advance(0)
        copy = edit(harness, dead.dead_letter_id, {"doc_id": 1, "version": 2}, "ann", "corrected")
        harness_jobs.advance(0)
    harness_jobs.advance(0)
    assert (index.runs, harness_jobs.merged_into(copy)) == ([(1, 1), (1, 5)], "new")


def test_edited_replay_is_not_skipped(define, harness, harness_jobs):
    index = define(Unique("{doc_id}", while_running="skip"), act=refuse_first_version)
    dead = harness_jobs.run(index, 1, 1)
    with harness_jobs.running(index, 1):
        edit(harness, dead.dead_letter_id, {"doc_id": 1, "version": 2}, "ann", "corrected")
        harness_jobs.advance(0)
    harness_jobs.advance(0)
    assert index.runs == [(1, 1), (1, 2)]


def test_job_that_was_cancelled_before_a_crash_is_not_merged(define, harness, harness_jobs, harness_session):
    index = define(status=True)
    with harness_jobs.running(index, 1):
        harness_jobs.run(index, 1, 1, job_id="cancelled")
        harness_session.execute(  # as a run leaves it that was cancelled and then killed
            text("""
                INSERT INTO core.job_outcomes (job_id, consumer, service, task, cancellation, binding)
                SELECT job_id, consumer, service, task, 'by ann', true FROM core.inbox WHERE job_id = 'cancelled'""")
        )
        harness_jobs.run(index, 1, 2, job_id="next")
    harness_jobs.drain()
    Reaper(harness.database, harness.store, harness.settings.service, 30, 0.5).step()
    harness_jobs.drain()
    assert index.runs == [(1, 2)]
    assert [harness.status(job_id).state for job_id in ("cancelled", "next")] == ["cancelled", "done"]


def test_merged_job_follows_a_survivor_that_is_replayed_as_another_task(define, harness, harness_jobs):
    index = define(act=refuse_first_version)

    @harness.job(name="rebuild", shared=False)
    def rebuild(doc_id: int, version: int) -> None:
        raise Permanent

    merged, survivor = index.delay(1, 0), index.delay(1, 1)
    harness_jobs.drain()
    letter, to = harness_jobs.assert_dead(index), Destination(task="rebuild", consumer=rebuild.spec.consumer)
    replay(harness.database, harness.store, letter.service, letter.id, "ann", harness.events, to=to)
    harness_jobs.advance(0)
    assert (harness.status(merged.id).state, harness.status(merged.id).merged_into) == ("failed", survivor.id)


def test_cancelling_a_survivor_revokes_its_merged_jobs_in_the_backend(define, harness, harness_jobs, monkeypatch):
    index, revoked = define(Unique("{doc_id}", debounce=60)), set()
    monkeypatch.setattr(harness.app.backend, "mark_as_revoked", lambda job_id, reason: revoked.add(job_id))
    merged, survivor = index.delay(1, 1), index.delay(1, 2)
    harness_jobs.advance(0)
    steer.cancel(harness, survivor.id, "ann", "not needed")
    assert revoked == {merged.id, survivor.id}


def test_waiting_to_start_does_not_use_up_a_policy_that_stops_after_a_time(define, harness_jobs):
    policy = Policy(stop=tenacity.stop_after_delay(600), wait=tenacity.wait_fixed(400), reason="tests")
    index = define(Unique("{doc_id}", debounce=1200), act=fail, policy=policy)
    index.delay(1)
    assert [type(ran.outcome) for ran in harness_jobs.drain()] == [Deferred, Deferred, Dead]


def test_expired_job_does_not_displace_a_waiting_one(define, harness_jobs):
    index = define()
    index.delay(1, 1)
    index.apply_async((1, 2), expires=-3600)
    harness_jobs.drain()
    assert index.runs == [(1, 1)]


def test_key_that_cannot_be_built_leaves_a_dead_letter(define, harness_jobs):
    outcome = harness_jobs.run(define(lambda doc_id: 1 / doc_id), 0)
    assert isinstance(outcome, Dead)
    assert "unique= cannot be built from this job's arguments: ZeroDivisionError" in outcome.failure.message


def test_callbacks_sent_by_name_leave_a_dead_letter(define, harness, harness_jobs):
    index = define()
    harness.app.send_task("index", (1,), link=index.si(2))
    harness_jobs.drain()
    assert "cannot have callbacks" in harness_jobs.assert_dead(index).error_message


@pytest.mark.parametrize(("first_expires", "runs"), [(None, [(1, 2)]), (3600, [(1, 2)]), (60, [])])
def test_survivor_expires_only_after_all_its_jobs(define, harness_jobs, harness_session, first_expires, runs):
    index = define(on_expired="drop")
    with harness_jobs.running(index, 1):
        index.apply_async((1, 1), expires=first_expires)
        index.apply_async((1, 2), expires=60)
        harness_jobs.drain()
    # The plugin's clock does not affect expiry, so the times are moved by hand.
    harness_session.execute(text("UPDATE core.unique_jobs SET expires_at = expires_at - interval '2 minutes'"))
    expired = r"""regexp_replace(convert_from(headers, 'UTF8'), '"expires":"\d+', '"expires":"2000')"""
    harness_session.connection().exec_driver_sql(f"UPDATE core.inbox SET headers = convert_to({expired}, 'UTF8')")
    harness_jobs.drain()
    assert index.runs == runs


@pytest.mark.parametrize("key", ["{ids} {options}", lambda ids, options: (ids, options)], ids=["template", "function"])
def test_order_of_a_set_or_dictionary_does_not_change_the_key(harness, harness_jobs, key):
    @harness.job(name="sync", shared=False, unique=key)
    def sync(ids: set[int], options: dict[str, int]) -> None: ...

    sync.delay([0, 8], {"a": 1, "b": 2})
    sync.delay([8, 0], {"b": 2, "a": 1})
    assert len(harness_jobs.drain()) == 1
