"""Unique jobs whose key is overdue, or is held by a run that the screening did not expect."""

from dataclasses import replace

import pytest

from harness import Unique
from harness.db.dbapi.direct import DirectSql
from harness.db.errors import DatabaseUnavailable
from harness.delivery.steps import OptionStep
from harness.delivery.types import Claim
from harness.failures.failure import Reason
from harness.features.unique.queries import UniqueJobs
from harness.features.unique.step import UniqueStep
from harness.outcomes.outcome import Completed, Deferred, Duplicate
from harness.store.leases.holders import Holder
from tests.delivery.running import DELIVERY, Killed, never, throw
from tests.rigs.dead_letters import SERVICE, arrival

STEP = UniqueStep(Unique(), lambda arguments, tenant: "key")
UNIQUE = {"unique": STEP.unique, "steps": (STEP,)}


def store_job(runner):
    """Deliver the producer's message, and return the relay's delivery of the same job."""
    assert isinstance(runner.run(never, **UNIQUE), Deferred)
    return runner.relay()


@pytest.mark.parametrize("atomic", [True, False])
def test_new_job_starts_at_once_when_its_key_is_overdue(runner, place, atomic):
    late = store_job(runner)
    place.run("UPDATE core.unique_jobs SET turn_at = now() - interval '1 hour'")
    newer = replace(DELIVERY, arrival=arrival("newer"), sent_at=place.one("SELECT clock_timestamp()"))
    assert runner.run(lambda session, job: job.deliveries, newer, atomic=atomic, **UNIQUE) == Completed(1)
    assert runner.run(never, late, atomic=atomic, **UNIQUE) == Duplicate()
    assert place.run("SELECT FROM core.inbox") == []


def test_killed_job_runs_again_once_its_own_lease_has_expired(runner, place):
    delivery = store_job(runner)
    with pytest.raises(Killed):
        runner.run(lambda session, job: throw(Killed), delivery, **UNIQUE)
    outcome = runner.run(never, replace(delivery, redelivered=True), **UNIQUE)
    assert (outcome.failure.error_type, outcome.spends_attempt) == ("Unique", False)
    place.run("DELETE FROM core.holders")
    assert runner.run(delivery=runner.relay(), **UNIQUE) == Completed()


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="It waits for the reaper's next pass, a second later")
def test_killed_job_that_is_merged_passes_its_turn_to_the_survivor(runner, place):
    delivery = store_job(runner)
    with pytest.raises(Killed):
        runner.run(lambda session, job: throw(Killed), delivery, **UNIQUE)
    runner.run(never, replace(DELIVERY, arrival=arrival("newer")), **UNIQUE)
    runner.run(never, replace(delivery, redelivered=True), **UNIQUE)
    place.run("DELETE FROM core.holders")
    generation = place.one("SELECT generation FROM core.inbox WHERE job_id = 'j'")
    runner.run(never, replace(delivery, generation=generation), **UNIQUE)
    assert place.run("SELECT job_id, relay_error FROM core.inbox") == [("newer", None)]


def test_job_waits_if_its_key_is_taken_after_the_screening(runner, place):
    def take_key():
        holder = Holder(1, SERVICE, f"{SERVICE}/pay", "other", "pay", None, "worker", 3600.0)
        with place.database.begin() as session:
            place.store.holders.add(DirectSql.of(session), holder, STEP.get_name(DELIVERY.arrival, ((), {})))

    delivery = store_job(runner)
    runner.at("screen_unique committed", take_key)
    outcome = runner.run(never, delivery, unique=STEP.unique, steps=(STEP, OptionStep()))
    assert (outcome.failure.error_type, outcome.spends_attempt) == ("Held", False)


def test_job_without_another_option_takes_its_key_with_the_screening(runner, place):
    delivery, holders = store_job(runner), []
    runner.at("screen_unique committed", lambda: holders.extend(place.run("SELECT job_id FROM core.holders")))
    runner.at("before acquire", lambda: pytest.fail("It needs no further transaction."))
    assert runner.run(delivery=delivery, **UNIQUE) == Completed()
    assert (holders, place.run("SELECT FROM core.holders UNION ALL SELECT FROM core.unique_jobs")) == ([("j",)], [])


def test_job_that_is_alone_under_its_key_looks_for_no_others(runner, place, monkeypatch):
    monkeypatch.setattr(UniqueJobs, "lock_waiting", never)
    assert isinstance(runner.run(never, **UNIQUE), Deferred)
    assert place.run("SELECT relay_error, leased_until, available_at <= now() FROM core.inbox") == [(None, None, True)]
    assert place.one("SELECT turn_at > now() FROM core.unique_jobs")
    assert runner.run(delivery=runner.relay(), **UNIQUE) == Completed()


def screen_early(context):
    return context.spec.find_step(UniqueStep).before_trace(context, (), {})


def test_early_screening_leaves_a_redelivery_to_the_executor(runner, place):
    assert screen_early(runner.build_context(replace(DELIVERY, redelivered=True), **UNIQUE)) is None
    assert place.state("j") is None


def test_job_that_expires_after_its_early_screening_frees_its_key(runner, place):
    delivery = replace(store_job(runner), claim=str(Claim.new()))
    assert screen_early(runner.build_context(delivery, **UNIQUE)) is None
    expired = replace(delivery, expires=place.one("UPDATE core.unique_jobs SET expires_at = now() RETURNING now()"))
    assert runner.run(never, expired, **UNIQUE).reason is Reason.expired
    assert place.run("SELECT FROM core.holders") == []


def test_early_screening_leaves_an_outage_to_the_executor(runner, place):
    runner.at("screen_unique written", lambda: throw(DatabaseUnavailable("down")))
    assert screen_early(runner.build_context(**UNIQUE)) is None
    assert place.state("j") is None


def test_restarts_and_merges_do_not_add_up_to_a_crash(runner, place):
    holder = Holder(1, SERVICE, f"{SERVICE}/pay", "other", "pay", None, "worker", 3600.0)
    with place.database.begin() as session:
        place.store.holders.add(DirectSql.of(session), holder, STEP.get_name(DELIVERY.arrival, ((), {})))
    for number in range(2 * runner.timeouts.max_deliveries):
        runner.run(never, replace(DELIVERY, arrival=arrival(f"j{number}")), **UNIQUE)
        assert isinstance(runner.run(never, replace(runner.relay(), redelivered=True), **UNIQUE), Deferred)
    place.run("DELETE FROM core.holders")
    assert runner.run(lambda session, job: job.deliveries, runner.relay(), **UNIQUE) == Completed(2)
