"""Let the messages of a group share their commits on `harness://`. All are stored before `apply_async` returns."""

import _thread
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from celery import Celery, signals
from kombu import Producer

from harness.brokers.postgresql import GROUP_BATCH, SCHEME

#: The messages, and the bytes of their bodies, at which a batch is stored.
MOST_MESSAGES = 500
MOST_BYTES = 4 * 2**20
#: Seconds without a new message after which a thread stores the batch.
PAUSE = 0.1
#: The age of a batch, in such pauses, at which it is stored although messages keep coming.
MOST_PAUSES = 10


class GroupBatch:
    """The messages that a producer has published, and that its channel has yet to store."""

    def __init__(self, producer: Producer) -> None:
        self.producer = producer
        self._messages: list[Any] = []
        self._bytes = 0
        self._store: Callable[[list[Any]], None] = lambda messages: None
        self._retry_policy: Mapping[str, Any] = {}
        # gevent must replace this lock and the thread: a store may wait for a connection that another greenlet has.
        self._lock = threading.RLock()
        self._opened_at = self._added_at = 0.0
        self._is_watched = False

    def add(self, store: Callable[[list[Any]], None], message: Any, size: int) -> None:
        """Leave a message to a later call of `store`."""
        with self._lock:
            self._store = store
            self._added_at = time.monotonic()
            if not self._messages:
                self._opened_at = self._added_at
            self._messages.append(message)
            self._bytes += size
            if not self._is_watched:
                self._is_watched = True
                with suppress(RuntimeError):  # Python starts no thread while it is shutting down
                    _thread.start_new_thread(self._store_in_pause, ())

    def _store_in_pause(self) -> None:
        """Store the messages if the group's generator takes its time. It may be waiting for their results."""
        while True:
            threading.Event().wait(PAUSE)  # unlike `time.sleep`, it is patched whenever threads are
            with self._lock:
                if self._messages and time.monotonic() - self._added_at < PAUSE:
                    continue
                with suppress(Exception):  # `flush` tries again, and tells the sender
                    if self._messages:
                        self._store(self._messages)
                    self._clear()
                if not self._messages:
                    self._is_watched = False
                    return
                self._added_at = time.monotonic() + 1.0

    def _clear(self) -> None:
        self._messages = []
        self._bytes = 0

    @property
    def _is_full(self) -> bool:
        is_old = time.monotonic() - self._opened_at > MOST_PAUSES * PAUSE
        return is_old or len(self._messages) >= MOST_MESSAGES or self._bytes >= MOST_BYTES

    @contextmanager
    def publishing(self, options: Mapping[str, Any]) -> Iterator[None]:
        """Let the channel add to the batch, while the producer publishes a task with these options.

        A caller that turns retries off needs each message's own error. Celery does that to retry a callback itself.
        """
        policy = options.get("retry_policy") or {}
        may_wait = bool(options.get("retry"))
        if not may_wait or policy != self._retry_policy or self._is_full:
            self.flush()
        self._retry_policy = policy
        with ACCEPTING.set(self if may_wait else None):
            yield

    def flush(self) -> None:
        """Store the messages, with the retries and the exceptions that kombu would have applied to each.

        After an error they stay in the batch, because a task's class may catch it and send only its own task again.
        """

        def store() -> None:
            self._store(self._messages)

        with self._lock:
            if self._messages:
                self.producer.connection.ensure(self.producer, store, **self._retry_policy)()
            self._clear()

    def close(self) -> None:
        """Flush for the last time. After an error, nothing is stored later."""
        with self._lock:
            try:
                self.flush()
            finally:
                self._clear()


#: A group's batch, while one of its tasks is being published.
ACCEPTING: ContextVar[GroupBatch | None] = ContextVar("harness_accepting_batch", default=None)


def may_batch(app: Celery, producer: Any) -> bool:
    """Return whether a batch would be invisible. Whatever is told that a task was sent must find it stored."""
    is_announced = signals.after_task_publish.receivers or signals.task_sent.receivers or app.conf.task_send_sent_event
    return not is_announced and isinstance(producer, Producer) and producer.connection.transport.driver_type == SCHEME


@contextmanager
def batch(producer: Producer) -> Iterator[None]:
    """Collect what `producer` publishes in the block. The messages before an error are sent too."""
    if (outer := GROUP_BATCH.get()) is not None and outer.producer is producer:
        yield
        return
    with closing(GroupBatch(producer)) as opened, GROUP_BATCH.set(opened):
        yield
