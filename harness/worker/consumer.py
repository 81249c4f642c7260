"""In the worker's parent: the consumer. What Celery would drop with a log line is recorded as a dead letter.

`Consumer` is installed through `worker_consumer`; its `on_…` methods are Celery's hooks. `job_strategy` makes the
request of each job's message.
"""

from __future__ import annotations

import contextlib
import logging
import select
import time
from collections.abc import Callable
from typing import Any

from celery import signals
from celery.app import trace as celery_trace
from celery.concurrency.prefork import TaskPool as PreforkPool
from celery.exceptions import InvalidTaskError
from celery.worker import state as worker_state
from celery.worker.state import task_reserved
from celery.worker.strategy import hybrid_to_proto2, proto1_to_proto2
from kombu.serialization import dumps, registry
from kombu.utils.imports import symbol_by_name

from harness.brokers.arguments import CALLS
from harness.brokers.connection import to_consume
from harness.brokers.messages import as_bytes, broker_message, is_redis, moment, noted_queue
from harness.brokers.redis import Refusals
from harness.canvas import map as canvas
from harness.core.failure import Failure, Kind
from harness.runtime import Runtime
from harness.watch.counters import OTHERS
from harness.worker import backports, monitoring
from harness.worker.bundles import Bundler
from harness.worker.child import Reply
from harness.worker.monitoring import send_received, watches_tasks
from harness.worker.pauses import FIRST, KNOWN
from harness.worker.prefetch import UNKNOWN, Prefetch
from harness.worker.request import Recorder, is_requested

log = logging.getLogger("harness")
strategy_log = logging.getLogger("celery.worker.strategy")

#: What is no header where a message of protocol 1 is made one of protocol 2, nor where its body is new.
_OF_BODY = frozenset(("args", "kwargs", "callbacks", "errbacks", "chord", "headers", "compression"))
#: Seconds that an event for monitors may wait for others, and how many go together.
EVENTS_WAIT, EVENTS_TOGETHER = 0.02, 240
#: Seconds for the pool's processes to say that they have accepted what was written to them.
ACCEPTED_WITHIN = 2.0


class Consumer(backports.Consumer):  # type: ignore[misc]
    """Celery's consumer, which loses no message and does not end the worker because of one."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._refusals = Refusals()
        self._paused_queues: set[str] = set()
        self.bundler = Bundler(self)
        self.prefetch = Prefetch(self)
        self._events_due = 0.0
        loop: Callable[..., Any] = vars(self)["loop"]
        self.loop = self._reconnecting(loop)

    # -- messages that no worker can run: Celery drops them --------------------------------------------------------

    def on_unknown_task(self, body: Any, message: Any, exc: BaseException) -> None:
        name = _protocol_1_head(message).get("task", message.headers.get("task"))
        if not isinstance(name, str):
            self.record(message, Kind.undecodable, InvalidTaskError(f"its task is no text: {name!r}"))
            return
        signals.task_unknown.send(sender=self, message=message, exc=exc, name=name, id=message.headers.get("id"))
        text = f"this worker knows no task {name!r}; is its module imported (`imports`, `include`)?"
        self.record(message, Kind.unknown_task, LookupError(text))

    def on_decode_error(self, message: Any, exc: BaseException) -> None:
        self.record(message, Kind.undecodable, exc)

    def on_invalid_task(self, body: Any, message: Any, exc: BaseException) -> None:
        signals.task_rejected.send(sender=self, message=message, exc=exc)
        self.record(message, Kind.undecodable, exc)

    def on_unknown_message(self, body: Any, message: Any) -> None:
        signals.task_rejected.send(sender=self, message=message, exc=None)
        error = ValueError("no Celery message: neither its headers nor its body name a task")
        self.record(message, Kind.undecodable, error)

    def update_strategies(self) -> None:
        """Celery's hook before it consumes, also after a lost connection."""
        if not KNOWN.told:
            KNOWN.hear(FIRST)
        for name in KNOWN.queues & self.app.amqp.queues.consume_from.keys():
            self.app.amqp.queues.deselect(name)
            self._paused_queues.add(name)
        super().update_strategies()
        for name in CALLS:
            self.strategies[name] = map_strategy(self, self.strategies[name])

    def on_send_event_buffered(self) -> None:
        """Celery's, which writes the events of each turn of its loop: with many short jobs one message for each job."""
        now = time.monotonic()
        if self.hub and now >= self._events_due:  # the timer of a connection that was lost never strikes
            self._events_due = now + EVENTS_WAIT
            self.event_dispatcher.buffer_limit = EVENTS_TOGETHER
            self.hub.call_later(EVENTS_WAIT, self._flush_events)

    def follow_pauses(self) -> None:
        """In the event loop: leave the messages of paused queues to the broker, and take those of others again."""
        if self.task_consumer is None:
            return
        for name in KNOWN.queues & self.app.amqp.queues.consume_from.keys():
            log.warning("queue %s is paused: it is not consumed", name)
            self._paused_queues.add(name)
            self.cancel_task_queue(name)
        for name in self._paused_queues - KNOWN.queues:
            log.warning("queue %s is not paused any more", name)
            self.add_task_queue(name)
            self._paused_queues.discard(name)

    def create_task_handler(self, *args: Any, **kwargs: Any) -> Callable[[Any], None]:
        handle = super().create_task_handler(*args, **kwargs)
        broker_errors = self.connection_errors + self.channel_errors

        def on_task_received(message: Any) -> None:
            try:
                if not isinstance(message.headers, dict):
                    error = TypeError(f"headers are no table: {message.headers!r}")
                    self.record(message, Kind.undecodable, error)
                    return
                before = self.prefetch.received
                handle(message)
                if self.prefetch.received == before:
                    self.prefetch.note(UNKNOWN, 1)
            except broker_errors:
                raise
            except Exception as error:
                # Celery lets these through to its event loop, which ends the worker, again after each restart.
                self.record(message, Kind.undecodable, error)

        return on_task_received

    def record(self, message: Any, kind: Kind, error: BaseException) -> None:
        """Have a child record the message with its exact bytes, and acknowledge it when that is committed."""
        received = broker_message(message, self.queue_of(message), self.hostname, head=_protocol_1_head(message))
        task = received.header("task")
        failure = Failure(kind, type(error).__name__, f"{error}")
        # The error's text may quote the message. It stands in the dead letter only.
        log.warning("message on queue %s can't be run (%s): %s", received.message.queue, kind, failure.error_type)

        def done(reply: Reply) -> None:
            if (counts := Runtime.of(self.app).counts) is not None:
                counts.job(OTHERS, str(received.header("id") or ""), reply.outcome, reply.cause)
            if reply.outcome == "unrecorded":
                self.call_soon_ack(message.reject_log_error, log, self.connection_errors, requeue=True)
                return
            self.call_soon_ack(message.ack_log_error, log, self.connection_errors)
            with contextlib.suppress(Exception):
                for event in monitoring.events_of_message(received, reply.event):
                    self.event_dispatcher.send(event.type, **event.fields)

        Recorder(
            self, received, failure, task if isinstance(task, str) else None, done, str(message.delivery_tag)
        ).submit()

    def queue_of(self, message: Any) -> str:
        """The queue that a message came from; where that was not noted, what its consumer tag or routing key says."""
        if (queue := noted_queue(message)) is not None:
            return queue
        info = message.delivery_info if isinstance(message.delivery_info, dict) else {}
        tag = info.get("consumer_tag")
        for name, active in getattr(self.task_consumer, "_active_tags", {}).items():
            if tag is not None and active == tag:
                return str(name)
        key, exchange = info.get("routing_key"), info.get("exchange") or ""
        for queue in self.app.amqp.queues.consume_from.values():
            if queue.routing_key == key and (queue.exchange.name if queue.exchange else "") == exchange:
                return str(queue.name)
        return str(key or self.app.conf.task_default_queue)

    # -- the connection to the broker ------------------------------------------------------------------------------

    def connection_for_read(self, heartbeat: float | None = None) -> Any:
        """The connection to consume over. It loses no message, not even after a fail-over."""
        connection = to_consume(self.app.connection_for_read(heartbeat=heartbeat))
        connection.works_itself = not isinstance(self.pool, PreforkPool)
        if (counts := Runtime.of(self.app).counts) is not None:
            counts.connects()
        return self.ensure_connected(connection)

    def call_soon_ack(self, p: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Celery's way to acknowledge or hand back. A channel that is gone must not end the worker.

        The broker delivers the message again, and it will be a duplicate.
        """
        return super().call_soon_ack(_IfChannelIsOpen(p), *args, **kwargs)

    def on_connection_error_after_connected(self, exc: BaseException) -> None:
        self._refusals.wait(exc)
        super().on_connection_error_after_connected(exc)

    def register_with_event_loop(self, hub: Any) -> None:
        """Celery's hook before each run of the event loop; the pool has registered before."""
        notice_deaths(self.pool, hub)
        super().register_with_event_loop(hub)

    def on_close(self) -> None:
        """Celery's hook at a lost connection and at the worker's end: forget what was received and does not run."""
        if is_requested(worker_state.should_stop):
            _wait_until_accepted(self.pool)
        self.bundler.close()
        self.bundler, self.prefetch = Bundler(self), Prefetch(self)
        super().on_close()

    def _reconnecting(self, loop: Callable[..., Any]) -> Callable[..., Any]:
        """Treat a channel that the broker has closed as a lost connection. Celery would end the worker.

        RabbitMQ closes it when a job takes longer than its consumer time-out, 30 minutes by default.
        """

        def run(*args: Any) -> Any:
            try:
                return loop(*args)
            except self.connection_errors:
                raise
            except self.channel_errors as error:
                raise ConnectionResetError(f"the broker closed the channel or refused a command: {error}") from error

        return run


class _IfChannelIsOpen:
    """Calls `method`, which acknowledges a message or hands it back."""

    def __init__(self, method: Callable[..., Any]) -> None:
        self.method = method
        # At shutdown Celery's pool looks at name and owner, to tell which callbacks still have to run.
        self.__name__ = getattr(method, "__name__", "")
        self.__self__ = getattr(method, "__self__", None)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        try:
            return self.method(*args, **kwargs)
        except AttributeError as error:  # what kombu's Redis transport raises for a closed channel
            log.warning("a message could not be acknowledged, its connection is gone; it comes again: %r", error)


def notice_deaths(pool: Any, hub: Any) -> None:
    """Have a prefork pool notice at once that a child has died.

    Celery's pool looks when the child's pipe closes. Often the system says only a moment later that the child is dead,
    and the pool looks again after up to 5 s.
    """
    inner: Any = getattr(pool, "_pool", None)
    usual = getattr(inner, "maintain_pool", None)
    if usual is None or "maintain_pool" in vars(inner):
        return

    def maintain_pool(again: float = 0.01) -> None:
        usual()
        # Its pipe has closed: the pool does not watch this child any more, but still has it.
        if again < 5 and any(getattr(child, "_sentinel_poll", 0) is None for child in inner._pool):
            hub.call_later(again, maintain_pool, 2 * again)

    inner.maintain_pool = maintain_pool


def _wait_until_accepted(pool: Any) -> None:
    """Wait until the processes of a prefork pool have accepted what was written to them. Returns at once for others.

    At the worker's end the pool forgets every job that no process has accepted, as the broker delivers it again. But a
    process that has been given such a job runs it all the same, then waits for 30 s to be heard.
    """
    inner: Any = getattr(pool, "_pool", None)
    hear, pipes = getattr(inner, "handle_result_event", None), getattr(inner, "_fileno_to_outq", None)
    if hear is None or pipes is None:
        return
    end = time.monotonic() + ACCEPTED_WITHIN
    while any(job._write_to is not None and not job._accepted for job in [*inner._cache.values()]):
        if time.monotonic() > end:
            return
        poll = select.poll()
        for pipe in pipes:
            poll.register(pipe, select.POLLIN)
        for pipe, _ in poll.poll(50):
            hear(pipe)


def job_strategy(task: Any, app: Any, consumer: Any) -> Callable[..., None]:
    """Celery's `Task.Strategy` of a job: what happens to its message between the broker and the pool.

    Celery's own keeps messages with an ETA unacknowledged while they wait, and drops expired ones. Here both go to a
    child, which decides behind the fence.
    """
    make_request = symbol_by_name(task.Request)
    eventer = consumer.event_dispatcher
    looks_for_expiration = not is_redis(app.conf)  # Redis drops no message

    def request_of(message: Any, body: Any, ack: Any, reject: Any) -> Any:
        body, headers, decoded, utc = _protocol_2(message, body, app)
        _check_headers(headers)
        return make_request(
            message,
            consumer=consumer,
            on_ack=ack,
            on_reject=reject,
            app=app,
            hostname=consumer.hostname,
            eventer=eventer,
            task=task,
            connection_errors=consumer.connection_errors,
            body=body,
            headers=headers,
            decoded=decoded,
            utc=utc,
        )

    def on_message(message: Any, body: Any, ack: Any, reject: Any, callbacks: Any) -> None:
        nonlocal looks_for_expiration
        if looks_for_expiration and message.properties.get("expiration"):
            looks_for_expiration = False
            log.warning(
                "%s is sent with expires= by a producer without the harness: RabbitMQ drops such a job without a trace "
                "if it expires in the queue. See 'What a sender is told' in docs/howto/adopt.md",
                task.name,
            )
        request = request_of(message, body, ack, reject)
        _log_received(request.id, request.name)
        signals.task_received.send(sender=consumer, request=request)
        if watches_tasks(eventer, task):
            send_received(eventer, request.request_dict)
        bucket = None if consumer.disable_rate_limits else consumer.task_buckets[task.name]
        if bucket:
            consumer._limit_task(request, bucket, 1)
            return
        task_reserved(request)
        for callback in callbacks or ():
            callback(request)
        consumer.bundler.add(request)

    return on_message


def _log_received(job_id: str, name: str) -> None:
    if strategy_log.isEnabledFor(logging.INFO):
        context = {"id": job_id, "name": name, "args": "", "kwargs": "", "eta": None}
        strategy_log.info(celery_trace.LOG_RECEIVED, context, extra={"data": context})


def map_strategy(consumer: Any, usual: Callable[..., None]) -> Callable[..., None]:
    """The strategy of Celery's tasks behind `map` and `starmap`: `usual` for plain tasks, else `harness.map`'s."""

    def on_message(message: Any, body: Any, *rest: Any) -> None:
        payload, headers, decoded, _ = _protocol_2(message, body, consumer.app)
        payload = payload if decoded else message.payload
        made = canvas.spread(consumer.app, headers, payload, consumer.queue_of(message))
        if made is None:
            usual(message, body, *rest)
            return
        headers, payload = made
        message.headers = {name: value for name, value in headers.items() if name not in _OF_BODY}
        serializer = registry.type_to_name.get(message.content_type)
        message.content_type, message.content_encoding, message.body = dumps(payload, serializer)
        message.raw_body, message._decoded_cache = as_bytes(message.body), None
        consumer.strategies[canvas.MAP](message, None, *rest)

    return on_message


def _protocol_2(message: Any, body: Any, app: Any) -> tuple[Any, Any, bool, bool]:
    """`(body, headers, is the body decoded, is its time UTC)` of a message in either of Celery's protocols."""
    payload = message.payload
    if body is None and not (isinstance(payload, dict) and "args" in payload):
        return message.body, message.headers, False, app.uses_utc_timezone()
    converted = hybrid_to_proto2(message, payload) if body is None else proto1_to_proto2(message, body)
    return tuple(converted)


def _protocol_1_head(message: Any) -> dict[str, Any]:
    """The body of a protocol 1 message, which names the task; empty for others, and where Celery could not decode."""
    payload = getattr(message, "_decoded_cache", None)
    return payload if isinstance(payload, dict) and "task" in payload and "task" not in message.headers else {}


def _check_headers(headers: Any) -> None:
    """Raise InvalidTaskError for headers that Celery's request class, or the pool, would fail on."""
    if not isinstance(headers.get("task"), str):
        raise InvalidTaskError(f"the header 'task' is no text: {headers.get('task')!r}")
    if not isinstance(headers.get("id"), str) or not headers["id"]:
        raise InvalidTaskError(f"the header 'id' is no text: {headers.get('id')!r}")
    limit = headers.get("timelimit")
    if limit is not None and not (
        isinstance(limit, (list, tuple))
        and len(limit) == 2
        and all(part is None or (isinstance(part, (int, float)) and part >= 0) for part in limit)
    ):
        raise InvalidTaskError(f"the header 'timelimit' is no pair of numbers: {limit!r}")
    for name in ("eta", "expires"):
        if headers.get(name) is not None and moment(headers[name]) is None:
            # To run the job at once may be as wrong as not to run it: an operator decides.
            raise InvalidTaskError(f"the header {name!r} is no time: {headers[name]!r}")
    for name, kind in (("stamped_headers", (list, tuple)), ("stamps", dict)):
        if headers.get(name) is not None and not isinstance(headers[name], kind):
            raise InvalidTaskError(f"the header {name!r} is of the wrong type: {headers[name]!r}")
