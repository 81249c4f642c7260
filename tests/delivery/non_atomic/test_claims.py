"""Runs with `atomic=False` that fail to claim their job, lose their claim or are cut off."""

import signal
import threading
from dataclasses import replace
from functools import partial

import pytest
from celery.exceptions import SoftTimeLimitExceeded
from sqlalchemy import text

from harness import NotReady
from harness.brokers.publisher import past_times
from harness.db.dbapi.direct import DirectSql
from harness.db.errors import DatabaseUnavailable
from harness.delivery.progress import Reporter, build_progress
from harness.delivery.types import External
from harness.failures.failure import Reason
from harness.features.status.queries import Statuses
from harness.outcomes.outcome import Completed, Deferred, Duplicate, Stale
from harness.store.fence import FenceState
from tests.delivery.running import DELIVERY, Killed, never, throw
from tests.rigs.dead_letters import SERVICE
from tests.rigs.workers import until


def expire_lease(runner):
    """Return the delivery by which the relay reports the expired lease."""
    place = runner.place
    place.run("UPDATE core.holders SET expires_at = now() - interval '1 hour'")
    with place.database.begin() as session:
        assert place.store.holders.expire(DirectSql.of(session), SERVICE, 0.0, 10) == 1
    return runner.relay()


def kill_run(runner):
    with pytest.raises(Killed):
        runner.run(lambda session, job: throw(Killed), atomic=False)


def test_claim_that_the_database_rejects_is_a_failed_attempt(runner, place):
    place.run("ALTER TABLE core.processed_jobs ADD CHECK (state <> 'claimed')")
    outcome = runner.run(never, atomic=False)
    assert (outcome.spends_attempt, outcome.failure.error_type.endswith("IntegrityError")) == (True, True)
    assert place.waiting("j").attempts == 1


def test_killed_run_is_repeated_once_its_lease_expires(runner, place):
    kill_run(runner)
    assert place.state("j") is FenceState.CLAIMED
    assert runner.run(never, expire_lease(runner), atomic=False).failure.error_type == "LeaseExpired"
    assert runner.run(delivery=runner.relay(), atomic=False) == Completed()


def test_job_that_crashed_halfway_no_longer_expires(runner, place):
    kill_run(runner)
    runner.run(never, expire_lease(runner), atomic=False)
    assert "expires" in past_times(place.waiting("j"))
    runner.run(lambda session, job: throw(NotReady("later")), runner.relay(), atomic=False)
    assert (place.waiting("j").attempts, "expires" in past_times(place.waiting("j"))) == (0, True)


@pytest.mark.parametrize("point", ["checkpoint", "verdict"])
def test_worker_that_freezes_before_a_commit_loses_its_locks(runner, place, point):
    def handler(session, job):
        job.checkpoint(1)
        raise ValueError

    runner.timeouts, unlocked = replace(runner.timeouts, run_lease=1.0), []
    is_unlocked = partial(place.run, "SELECT 1 FROM core.inbox FOR UPDATE SKIP LOCKED")
    runner.at(f"{point} written", lambda: unlocked.append(until(is_unlocked, 60)))
    assert (type(runner.run(handler, atomic=False)), len(unlocked)) == (Deferred, 1)


def test_lease_expires_only_once_the_row_of_its_job_is_unlocked(runner, place):
    kill_run(runner)
    place.run("UPDATE core.holders SET expires_at = now() - interval '1 hour'")
    with place.database.engine.connect() as frozen, place.database.begin() as session:
        frozen.execute(text("SELECT FROM core.inbox FOR UPDATE"))
        session.execute(text("SET LOCAL lock_timeout = '5s'"))
        assert place.store.holders.expire(DirectSql.of(session), SERVICE, 0.0, 10) == 0
    assert runner.run(never, expire_lease(runner), atomic=False).failure.error_type == "LeaseExpired"


def test_second_report_of_an_expired_lease_is_stale(runner):
    kill_run(runner)
    report, outcomes = expire_lease(runner), []
    runner.at("before_give_up", lambda: outcomes.append(runner.run(never, report, atomic=False)))
    outcomes.append(runner.run(never, report, atomic=False))
    assert [type(outcome) for outcome in outcomes] == [Deferred, Stale]
    assert runner.run(delivery=runner.relay(), atomic=False) == Completed()


def test_run_that_outlives_its_lease_stops_at_its_next_checkpoint(runner, caplog):
    steps = []

    def handler(session, job):
        job.checkpoint("in time")
        steps.append(type(runner.run(never, expire_lease(runner), atomic=False)))
        job.checkpoint("late")
        steps.append("continued")

    assert (runner.run(handler, atomic=False), steps) == (Stale(), [Deferred])
    assert "Job pay[j] outlived its lease" in caplog.text
    assert runner.run(lambda session, job: job.state, runner.relay(), atomic=False) == Completed("in time")


@pytest.mark.parametrize("fails", [False, True])
def test_run_that_ends_after_its_rerun_reports_the_overlap(runner, caplog, fails):
    def handler(session, job):
        runner.run(never, expire_lease(runner), atomic=False)
        assert runner.run(delivery=runner.relay(), atomic=False) == Completed()
        if fails:
            raise ConnectionError

    assert isinstance(runner.run(handler, atomic=False), Duplicate)
    assert "Job pay[j] outlived its lease" in caplog.text


def test_unconfirmed_completion_is_not_reported_as_an_overlap(runner, caplog):
    runner.timeouts = replace(runner.timeouts, run_lease=3600.0)
    runner.at("done committed", lambda: throw(DatabaseUnavailable("no answer")))
    assert isinstance(runner.run(atomic=False), Duplicate)
    assert "outlived its lease" not in caplog.text


def test_soft_time_limit_in_an_external_call_is_not_retried(runner):
    outcome = runner.run(lambda session, job: throw(SoftTimeLimitExceeded()), atomic=False, external=External(60.0))
    assert outcome.reason is Reason.outcome_unknown


def test_soft_time_limit_after_the_handler_does_not_fail_the_job(runner, place):
    def handler(session, job):
        runner.at("before done", lambda: throw(SoftTimeLimitExceeded()))
        return "sent"

    assert runner.run(handler, atomic=False) == Completed("sent")
    assert (place.state("j"), place.waiting("j")) == (FenceState.DONE, None)


def test_soft_time_limit_in_a_progress_report_reaches_the_handler(runner, place):
    """The pool raises it from a signal handler, here while the handler waits for the answer to its report."""
    previous, handler = signal.signal(signal.SIGUSR1, lambda *_: throw(SoftTimeLimitExceeded())), threading.get_ident()
    reporter = Reporter(place.database, place.store.get(Statuses), DELIVERY.key)
    runner.at("before progress", lambda: signal.pthread_kill(handler, signal.SIGUSR1))
    try:
        with pytest.raises(SoftTimeLimitExceeded):
            until(lambda: reporter.report(build_progress(1, 2, "")))
    finally:
        signal.signal(signal.SIGUSR1, previous)
        until(lambda: reporter._thread is None)
