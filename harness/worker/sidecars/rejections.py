"""Turn an inbox row that the broker will never accept into a dead letter."""

from dataclasses import replace

from harness.core.errors import Unrecorded
from harness.db.errors import DatabaseUnavailable
from harness.delivery.executor import Executor
from harness.delivery.types import Delivery
from harness.failures.failure import Failure, Kind
from harness.observe.reports import build_event
from harness.outcomes.outcome import Dead
from harness.relay.dispatcher import Rejected
from harness.runtime import Runtime
from harness.store.fence import FenceState
from harness.store.inbox import InboxRow
from harness.worker.sidecars.external_queues import Misrouted


def record_rejection(harness: Runtime, row: InboxRow, error: Rejected) -> bool:
    """Record the dead letter and release the row's ordering key. Return False if the row has to stay."""
    delivery = Delivery(row.arrival, row.generation, worker="relay", ordered=row.ordering_key if row.position else None)
    context = harness.build_context(delivery, harness.jobs().get(row.task))
    context.timeouts = replace(context.timeouts, outage_hold=0.0)
    failure = Failure(Kind.broker, "BrokerRejected", str(error), fingerprint=f"{row.task}:rejected")
    if isinstance(error, Misrouted):
        failure = error.failure
    try:
        with harness.database.begin("rejection") as session:
            fence = harness.store.fence.get(session, row.key)
        if fence is not None and fence.state in (FenceState.DONE, FenceState.DEAD):
            return False  # the row is the only record of callbacks that were not sent
        outcome = Executor(context, failure).run()
    except (DatabaseUnavailable, Unrecorded):
        return False
    harness.report(build_event(row.arrival, outcome))
    return isinstance(outcome, Dead)
