"""Keep a job from starting before the transaction that sent it has ended.

The statement that takes the fence also asks about the senders, so a job whose sender has finished pays no round trip.
If that statement takes no fence, the job may be early, and `wait_for_sender` finds out. The relay ends the wait.
"""

import logging
from dataclasses import replace

from harness.db.dbapi.direct import DirectSql
from harness.delivery import waits
from harness.delivery.context import Context, NotOwner
from harness.failures.failure import Failure, Kind
from harness.outcomes.outcome import Deferred, Outcome
from harness.store.senders import SenderWaits
from harness.transaction.notify import hint_now

log = logging.getLogger("harness")

_WAITS = Failure(Kind.retry_later, "Sender", "waits until the transaction that sent it has ended")
_STILL_OPEN = (
    "Job %s[%s] starts although the transaction that sent it is still open, and cannot see its writes. "
    "It has waited as long as harness_sender_wait (%g s) and its expiry allow. To start it only after the commit, send "
    "it with harness.enqueue(). To start it at once, send it inside `with harness.send_immediately():`."
)


def is_waiting_for_sender(outcome: Outcome | None) -> bool:
    """Return whether a delivery has ended with its job waiting for the sender."""
    return isinstance(outcome, Deferred) and outcome.failure is _WAITS


def wait_for_sender(context: Context) -> Deferred | NotOwner | None:
    """Move the job to the inbox while its sender is open. Otherwise drop the delivery's senders, and return None."""
    delivery = context.delivery
    senders = context.store.get(SenderWaits)
    longest = context.timeouts.sender_wait
    result: Deferred | NotOwner = NotOwner()
    with context.begin("wait_for_sender") as session:
        sql = DirectSql.of(session)
        found = None
        if longest and senders.is_available(sql):
            found = senders.find_open(sql, delivery.key, delivery.senders, longest, delivery.expires)
        if found is None or found.seconds <= 0:
            if found is not None:
                log.warning(_STILL_OPEN, delivery.arrival.task, delivery.key.job_id, longest)
            context.delivery = replace(delivery, senders=())
            return None
        row = waits.defer_held(context, session, found.seconds)
        senders.park(sql, delivery.key, found, lost=max(row.deliveries - 1, 0) if row else 0)
        result = Deferred(attempt=0, delay=found.seconds, failure=_WAITS, spends_attempt=False)
    if isinstance(result, Deferred):
        hint_now(context.database, senders.channel, delivery.arrival.service)
    return result
