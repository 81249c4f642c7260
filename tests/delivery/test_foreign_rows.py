"""Messages from a relay whose inbox row is missing, outdated, or belongs to another service."""

from dataclasses import replace

import pytest

from harness.db.dbapi.direct import DirectSql
from harness.delivery.types import Delivery, External
from harness.failures.failure import Reason
from harness.outcomes.outcome import Completed, Duplicate, Stale
from tests.delivery.running import DELIVERY, Killed, never, throw
from tests.rigs.dead_letters import arrival, message


@pytest.fixture
def sent(runner, place):
    """Return a job that the service "web" has relayed to this service's queue."""
    place.wait("j", service="web")
    return replace(runner.relay("web"), arrival=DELIVERY.arrival)


def kill_in_sender(runner, **options):
    """Return the relay's message for a job whose worker in the service "web" was killed, after its queue has moved."""
    with pytest.raises(Killed):
        runner.run(lambda session, job: throw(Killed), Delivery(arrival("j", service="web")), atomic=False, **options)
    assert runner.run(never, replace(runner.relay("web"), arrival=DELIVERY.arrival), atomic=False, **options) == Stale()
    runner.place.run("UPDATE core.holders SET expires_at = now() - interval '1 hour'")
    with runner.place.database.begin() as session:
        runner.place.store.holders.expire(DirectSql.of(session), "web", 0.0, 10)
    return replace(runner.relay("web"), arrival=DELIVERY.arrival)


def test_run_that_was_killed_in_the_sender_is_repeated_here(runner, place):
    assert runner.run(never, kill_in_sender(runner), atomic=False).failure.error_type == "LeaseExpired"
    assert runner.run(delivery=runner.relay(), atomic=False) == Completed()
    assert place.run("SELECT FROM core.inbox") == []


def test_external_call_that_was_cut_off_in_the_sender_is_not_repeated(runner, place):
    options = {"external": External(60.0)}
    outcome = runner.run(never, kill_in_sender(runner, **options), atomic=False, **options)
    assert (outcome.reason, place.run("SELECT FROM core.inbox")) == (Reason.outcome_unknown, [])


@pytest.mark.parametrize(("state", "expected"), [("done", Duplicate), ("dead", Stale)])
def test_row_of_a_job_that_has_ended_in_the_sender_is_removed(runner, place, sent, state, expected):
    place.run(f"UPDATE core.processed_jobs SET state = '{state}'")
    assert type(runner.run(never, sent)) is expected
    assert place.run("SELECT FROM core.inbox") == []
    assert place.run("SELECT state FROM core.processed_jobs WHERE consumer = 'web/pay'") == [(state,)]


def test_job_whose_row_was_lost_in_a_failover_becomes_a_dead_letter(runner):
    outcome = runner.run(never, replace(DELIVERY, generation=0, dispatches=1, relay_consumer=DELIVERY.key.consumer))
    assert (outcome.reason, outcome.failure.error_type) == (Reason.outcome_unknown, "InboxRowLost")


def test_outdated_message_leaves_the_senders_row_in_place(runner, place, sent):
    assert runner.run(never, replace(sent, generation=sent.generation + 1)) == Stale()
    assert runner.run(delivery=sent) == Completed()
    assert place.run("SELECT FROM core.inbox") == []


def test_other_task_with_the_same_headers_does_not_take_the_senders_row(runner, place, sent):
    assert runner.run(delivery=replace(sent, arrival=arrival("j", "notify"))) == Completed()
    assert place.waiting("j", service="web").generation == sent.generation


@pytest.mark.parametrize(
    ("body", "reasons"),
    [(b'[[],{"account":7},{}]', []), (b'[[],{"account":8},{}]', [("conflict",)])],
    ids=["duplicate", "conflict"],
)
def test_job_that_already_waits_here_keeps_its_row(runner, place, sent, body, reasons):
    ours = arrival("j", message=replace(message("j"), body=body))
    with place.database.begin() as session:
        place.store.inbox.add(session, ours)
    assert runner.run(never, sent) == Stale()
    assert (place.waiting("j").message.body, place.waiting("j", service="web")) == (ours.message.body, None)
    assert place.run("SELECT reason FROM core.dead_letters") == reasons
