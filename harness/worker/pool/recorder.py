"""Have a pool process record a failure that the worker's parent has seen, such as a crash or an unreadable message."""

import contextlib
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from celery.concurrency.base import BasePool
from celery.concurrency.prefork import TaskPool as PreforkPool
lazy from celery.worker.consumer import Consumer

from harness.brokers.messages import BrokerMessage
from harness.core.failpoints import failpoint
from harness.db.timeouts.orphans import OwnTransaction
from harness.failures.failure import Failure
from harness.runtime import Runtime
from harness.worker.pool.child import Reply, record_message
from harness.worker.pool.pool_errors import run_guarded

log = logging.getLogger("harness")

#: Seconds before a message without an outcome is submitted again.
RETRY_AFTER = 2.0
#: Time limit in seconds for recording a failure, which includes the application's hooks.
RECORD_TIME_LIMIT = 300.0
#: After this many failed recordings, the headers are stored as one string and the body is not decoded.
PLAIN_AFTER = 3


@dataclass(eq=False)
class Recorder:
    """Record a message's failure in a pool process, retrying until it is committed.

    `done` receives the reply. Its outcome is "unrecorded" if PostgreSQL was unavailable for `harness_outage_hold`
    seconds.
    """

    consumer: Consumer
    received: BrokerMessage
    failure: Failure
    task: str | None
    done: Callable[[Reply], None]
    id: str
    deaths: int = 0
    since: float = field(default_factory=time.monotonic)
    #: The transaction that a stopped job had open.
    orphan: OwnTransaction | None = None

    def submit(self, after: float = 0.0) -> None:
        """Submit from the event loop, because the caller may be inside one of the pool's callbacks."""
        if not after and has_slots(self.consumer) and self.consumer.controller.semaphore.value <= 0:
            self._acquire_slot()  # only joins the queue, before the pool gives the dead process's slot to another job
        else:
            self.consumer.timer.call_after(after, self._acquire_slot)

    def _acquire_slot(self) -> None:
        controller = self.consumer.controller
        pool = self.consumer.pool
        if not has_slots(self.consumer):
            self._apply(pool)
        elif controller._quick_acquire(self._apply, pool) is False:
            # Go ahead of the prefetched jobs, which may run for hours while the failed one keeps its lock and slots.
            with contextlib.suppress(AttributeError):
                controller.semaphore._waiting.rotate(1)

    def _apply(self, pool: BasePool) -> None:
        failpoint("before_record", self.id)
        try:
            pool.apply_async(
                run_guarded,
                args=(record_message, self.received, self.failure, self.task, self.deaths < PLAIN_AFTER, self.orphan),
                callback=self._on_reply,
                error_callback=self._on_death,
                correlation_id=self.id,
                timeout=RECORD_TIME_LIMIT,
            )
        except Exception as error:
            free_slot(self.consumer)
            self._on_death(error)
        failpoint("after_record", self.id)

    def _on_reply(self, failed__retval__runtime: Any, **_: Any) -> None:
        reply = failed__retval__runtime[1]
        if not isinstance(reply, Reply):
            self._on_death(reply)
            return
        longest = Runtime.of(self.consumer.app).settings.outage_hold
        if reply.outcome == "unrecorded" and time.monotonic() - self.since + RETRY_AFTER < longest:
            self.submit(RETRY_AFTER)
        else:
            self.done(reply)

    def _on_death(self, exc_info: Any, **_: Any) -> None:
        log.error(
            "recording the outcome of %s failed (%s); holding the message and retrying",
            self.id,
            _describe_error(exc_info),
        )
        self.deaths += 1
        if self.deaths == PLAIN_AFTER:
            # The likely cause is a header that cannot be stored. The body is kept unchanged.
            self.received = self.received.with_plain_headers()
        self.submit(RETRY_AFTER)


def free_slot(consumer: Consumer) -> None:
    """Release the semaphore after a submission that the pool rejected."""
    if has_slots(consumer):
        consumer.controller._quick_release()


def has_slots(consumer: Consumer) -> bool:
    """Return whether submissions must acquire the worker's semaphore.

    A worker with an event loop has one whatever its pool, but only the prefork pool ever releases it.
    """
    return isinstance(consumer.pool, PreforkPool) and hasattr(consumer.controller, "_quick_acquire")


def _describe_error(failed: Any) -> str:
    """Return an error's type and location. Its message is omitted because it may quote the payload."""
    if isinstance(failed, Failure):
        return failed.error_type
    error = getattr(failed, "exception", failed)
    kind = type(getattr(error, "exc", error)).__name__
    frames = [line.strip() for line in str(getattr(failed, "traceback", "")).splitlines() if line.startswith("  File ")]
    return f"{kind}, {frames[-1]}" if frames else kind
