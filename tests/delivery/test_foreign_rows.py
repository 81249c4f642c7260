"""Messages from a relay whose inbox row is missing, outdated, or belongs to another service."""

from dataclasses import replace

import pytest

from harness.core.failure import Reason
from harness.core.outcome import Completed, Stale
from tests.delivery.running import DELIVERY, never
from tests.rigs.dead_letters import arrival, message


@pytest.fixture
def sent(runner, place):
    """Return a job that the service "web" has relayed to this service's queue."""
    place.wait("j", service="web")
    return replace(runner.relay("web"), arrival=DELIVERY.arrival)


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
