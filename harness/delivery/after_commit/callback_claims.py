"""Notice that a process has died between a job's commit and the end of its callbacks, or of its handler.

A transaction that has callbacks also claims an ID of its own, as a job with `atomic=False` does. The claim is deleted
after them. If its lease expires instead, the relay sends its message, for which a worker only writes a dead letter.
"""

import logging
from dataclasses import replace
from functools import cache

from harness.arguments.message import job_key
from harness.core.shutdown import LONG_GRACE
from harness.db.database import Database
from harness.db.dbapi.direct import DirectSql
from harness.db.pooling.shared_connection import SharedConnection
from harness.delivery.after_commit.callback_failures import write_skipped_callbacks
from harness.delivery.after_commit.job_connection import commit_between
from harness.delivery.context import Context
from harness.delivery.outage import hold_during_outage
from harness.delivery.protocol import is_abandoned
from harness.delivery.renewal import Renewer
from harness.delivery.types import Claim
from harness.failures.failure import Kind, classify
from harness.outcomes.outcome import Stale
from harness.store.fence import FenceState, Key
from harness.store.leases.holders import Holders
from harness.store.running.non_atomic_runs import NewFence
from harness.transaction.transaction import JobTransaction

log = logging.getLogger("harness")

#: The header of a claim's message. It holds the ID of the job.
CALLBACKS_OF = "harness_callbacks_of"
#: No worker can decode such a message, so none runs the job for it. The header has the job's own content type.
_UNDECODABLE = "application/x-harness-claim"
_CONTENT_TYPE = "harness_content_type"


@cache
def _get_renewer(database: Database, holders: Holders, lease: float) -> Renewer:
    return Renewer(SharedConnection(database), holders, lease)


class CallbackClaim:
    """Writes the claim for the job in `context` to the transaction of `sql`. It is renewed while this object lives.

    A checkpoint's claim is not `with_body`, or each would store the job's arguments again.
    """

    def __init__(self, context: Context, sql: DirectSql, *, with_body: bool = True) -> None:
        self._context = context
        self._number = Claim.new().number
        job = context.delivery.arrival
        self._key = Key(job_key(f"{job.job_id}#callbacks-{self._number}", b""), job.consumer)
        self._renewer = _get_renewer(context.database, context.store.holders, context.timeouts.run_lease)
        self._is_written = context.store.holders.is_available(sql)
        if not self._is_written:
            return
        headers = job.message.headers | {CALLBACKS_OF: job.job_id, _CONTENT_TYPE: job.message.content_type}
        body = job.message.body if with_body else b""
        message = replace(job.message, body=body, headers=headers, content_type=_UNDECODABLE)
        arrival = replace(job, job_id=self._key.job_id, message=message, ordering_key=None, sequence=None)
        holder = context.holder._replace(generation=self._number, job_id=self._key.job_id)
        context.store.runs.start(sql, arrival, holder, NewFence(context.timeouts.fence_wait_ms, 0.0))
        self._renewer.add(self._number, self)

    def release(self) -> None:
        """Delete the claim, because the callbacks have run. Only a soft time limit is raised."""
        if not self._is_written:
            return
        try:
            hold_during_outage(self._delete, lambda: self._context.timeouts.run_lease, lambda: LONG_GRACE)
        except Exception as error:
            if classify(error).kind is Kind.timed_out:
                raise
            message = "The callbacks of job %s have run, but %s kept that from being recorded. Expect a dead letter."
            log.warning(message, self._context.delivery.key.job_id, type(error).__name__)
        self._renewer.remove(self._number)

    def release_on(self, transaction: JobTransaction) -> None:
        """Like `release`, on the connection of a job that has just committed a checkpoint."""
        if not self._is_written:
            return
        try:
            commit_between(transaction, self._delete_rows)
        except Exception as error:
            if classify(error).kind is Kind.timed_out:
                raise
            self.release()  # the connection has broken, or a callback has left it in another role
        self._renewer.remove(self._number)

    def abandon(self) -> None:
        """Let the claim expire, because the process is ending before its work has."""
        if self._is_written:
            self._is_written = False
            self._renewer.remove(self._number)

    def _delete(self) -> None:
        with self._context.begin("callbacks_done") as session:
            self._delete_rows(DirectSql.of(session))

    def _delete_rows(self, sql: DirectSql) -> None:
        _delete_claim(self._context, sql, self._key, self._number)


def _delete_claim(context: Context, sql: DirectSql, key: Key, number: int) -> None:
    context.store.fence.remove(sql, key)
    context.store.inbox.remove_running(sql, key)
    context.store.holders.release(sql, number)


def settle_expired_claim(context: Context) -> Stale:
    """Replace the claim whose message has arrived with a dead letter, unless its process has turned out to be alive."""
    delivery = context.delivery
    message = delivery.arrival.message
    headers = dict(message.headers)
    job_id = str(headers.pop(CALLBACKS_OF))
    message = replace(message, content_type=headers.pop(_CONTENT_TYPE, None), headers=headers)
    with context.begin("callbacks_skipped") as session:
        fence = context.store.fence.get(session, delivery.key, lock=True)
        row = context.store.inbox.lock(session, delivery.key, delivery.generation or 0)
        is_claimed = fence is not None and fence.state is FenceState.CLAIMED
        if row is not None and (not is_claimed or is_abandoned(context, session, row)):
            _delete_claim(context, DirectSql.of(session), delivery.key, row.generation)
            job = replace(delivery.arrival, job_id=job_id, message=message)
            write_skipped_callbacks(context, session, job)
            log.warning("The work after the commit of job %s was interrupted, which leaves a dead letter.", job_id)
    return Stale()
