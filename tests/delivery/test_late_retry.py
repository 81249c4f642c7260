"""A late duplicate whose fence may have been pruned cannot run through a retry either."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from harness.arguments.message import Message
from harness.arguments.validation import Signature
from harness.db.database import Database
from harness.delivery.types import Delivery, JobSpec, Timeouts
from harness.failures.failure import Failure, Kind, Reason
from harness.failures.policy import Policy
from harness.outcomes.outcome import Dead, Deferred
from harness.store.inbox import Arrival
from harness.store.store import Store
from tests.delivery.running import deliver, record_failure

LIMITS = Timeouts(fence_wait=0.5, outage_hold=3.0, too_old=86_400.0)
ARRIVAL = Arrival("s", "s/t", "t", "j1", Message(b"[[],{},{}]", "application/json", "utf-8", {}, {}, "q"))
SPEC = JobSpec("s", "t", "s/t", Signature.of(lambda: None, {}))
STORE = Store.of("core")


@pytest.mark.parametrize("kind", [Kind.crashed, Kind.timed_out, Kind.unknown_task])
def test_late_duplicate_does_not_run_after_failure_in_parent(database: str, kind: Kind) -> None:
    db, ran = Database(database), []
    late = Delivery(ARRIVAL, sent_at=datetime.now(UTC) - timedelta(days=2))
    try:
        assert isinstance(record_failure(db, STORE, late, Failure(kind, "x", "y"), Policy(), LIMITS), Deferred)
        with db.begin() as session:
            row = STORE.inbox.find(session, late.key)
        assert row is not None
        again = replace(late, generation=row.generation, dispatches=1)
        outcome = deliver(db, STORE, again, SPEC, [], {}, lambda *_: ran.append(1), LIMITS)
        assert isinstance(outcome, Dead)
        assert (outcome.reason, ran) == (Reason.too_old, [])
    finally:
        db.dispose()
