"""Cancel a message in the outbox by turning it into a `revoked` dead letter, which can be replayed."""

from collections.abc import Callable
from dataclasses import replace

from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.admin.replay import WAIT_MS, lock_fence
from harness.brokers.messages import BrokerMessage, build_delivery
from harness.core.errors import JobBusy, NotWaiting
from harness.core.failure import Reason
from harness.core.outcome import Dead
from harness.core.status import build_cancellation_failure
from harness.db.errors import is_lock_timeout
from harness.delivery.context import Failed
from harness.delivery.types import Delivery
from harness.delivery.verdict import write_decision
from harness.observe import build_event
from harness.runtime import Runtime
from harness.store.audit import Action
from harness.store.inbox import InboxRow, outside_consumer


def cancel_message(
    harness: Runtime, row: InboxRow, actor: str, note: str, then: Callable[[Session], None] = lambda session: None
) -> Dead:
    """Cancel an outbox row and return its dead letter. `then` adds writes to the transaction.

    Raises NotWaiting if it has been published, JobBusy if a relay is publishing it, or DatabaseUnavailable.
    """
    store, delivery = harness.store, _build_delivery(harness, row, actor)
    context, arrival = harness.build_context(delivery), delivery.arrival
    failure = build_cancellation_failure(f"by {actor}: {note}")
    try:
        with context.begin("verdict") as session:
            store.fence.set_lock_timeout(session, WAIT_MS)
            lock_fence(session, store, delivery.key, WAIT_MS)
            if store.inbox.claim(session, row.key, row.generation) is None:
                raise NotWaiting(f"The message of {row.task} has been published or cancelled in the meantime.")
            about = {"consumer": arrival.consumer, "job_id": arrival.job_id, "tenant": row.tenant, "reason": note}
            store.audit.write(session, service=arrival.service, actor=actor, action=Action.cancelled, **about)  # type: ignore[arg-type]
            then(session)
            ended = write_decision(context, session, None, Failed(failure, final=Reason.revoked))
    except DBAPIError as error:
        if not is_lock_timeout(error):
            raise
        raise JobBusy(f"A relay is publishing the message of {row.task}. Try again.") from error
    assert isinstance(ended, Dead), "the failure is final"
    harness.report(build_event(arrival, ended))
    return ended


def _build_delivery(harness: Runtime, row: InboxRow, actor: str) -> Delivery:
    """Return the message as a delivery whose key no other job or dead letter uses."""
    service, job = harness.settings.service, harness.jobs().get(row.task)
    received = BrokerMessage(row.message, False, actor, head={"task": row.task})
    delivery = build_delivery(received, service, job.consumer if job else outside_consumer(service, row.task))
    with harness.database.begin("cancel") as session:
        is_used = harness.store.fence.get(session, delivery.key) or harness.store.inbox.find(session, delivery.key)
    if is_used and job:  # under another ID, a replay would bypass the job's fence
        raise NotWaiting(f"This message repeats job {delivery.key.job_id!r}, whose fence will deduplicate it.")
    # A plain task's ID need not be unique.
    job_id = f"{delivery.key.job_id[:200]}~{row.id}" if is_used else delivery.key.job_id
    return replace(delivery, arrival=replace(delivery.arrival, job_id=job_id))
