"""Record a callback that can never be sent as a dead letter of its own. See `UnsentRecorder`.

If the callback is not a job of this service, no worker would ever delete its inbox row, so on replay the relay
publishes it once and deletes the row itself.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

from celery.utils.saferepr import saferepr
from kombu import compression
from kombu.serialization import dumps

from harness.arguments import marks
from harness.arguments.digest import arguments_match, conflict_id, json_digest
from harness.arguments.message import Message, digest, job_key, jsonable
from harness.brokers.messages import (
    CORRELATION,
    ORDERING_KEY,
    TENANT,
    as_bytes,
    decode_arguments,
    get_priority,
    header_string,
    name_task,
)
from harness.canvas.publishing import Incomplete, call_with_retry, format_error, unwrapped
from harness.core.text import bounded
from harness.delivery.types import Delivery
from harness.failures.failure import Failure, Kind, Reason, classify
from harness.failures.failure_records import FailureRecord
from harness.failures.policy import GiveUp, Policy, decide
from harness.failures.reasons import UNSENT
from harness.observe.reports import build_event
from harness.outcomes.outcome import Dead
from harness.runtime import Runtime, is_job
from harness.store import inbox
from harness.store.fence import FenceState, Key
from harness.store.inbox import Arrival, outside_consumer

_PROPERTIES = ("correlation_id", "reply_to", "priority", "message_id", "type", "app_id")
_NOT_REPLAYABLE = "no message could be built, so there is nothing to replay; its arguments are in the payload"


@dataclass
class UnsentRecorder:
    """Write the dead letter for one callback. `label` is its position, such as "link 0" or "chain"."""

    harness: Runtime
    delivery: Delivery
    label: str

    def record_message(self, body: Any, options: Mapping[str, Any], error: Exception) -> None:
        """Record a message that could not be encoded or that the broker rejected. Raises Unpublished."""
        headers = dict(options.get("headers") or {})
        properties = {key: options[key] for key in _PROPERTIES if options.get(key) is not None}
        args, kwargs = (body[0], body[1]) if isinstance(body, (tuple, list)) and len(body) > 1 else ((), {})
        message = self._message(body, options, headers, properties, self._queue(headers, options))
        exchange = options.get("exchange")
        route = {"exchange": str(getattr(exchange, "name", exchange) or ""), "routing_key": options.get("routing_key")}
        self._record(message, {"args": args, "kwargs": kwargs, "step": self.label, **route}, error)

    def record_signature(self, signature: Mapping[str, Any], args: Sequence[Any], error: Exception) -> None:
        """Record a signature from which Celery could not build a message. Raises Unpublished."""
        options = signature.get("options") or {}
        own = self.delivery.arrival
        custom = options.get("headers")
        headers = {
            **({} if options.get("tenant") is None else {TENANT: str(options["tenant"])}),
            **(custom if isinstance(custom, Mapping) else {}),
            "id": options.get("task_id"),
            "task": signature.get("task"),
            "lang": "py",
            "parent_id": own.job_id,
            CORRELATION: own.correlation_id or own.job_id,
        }
        body = (
            [*(() if signature.get("immutable") else args), *(signature.get("args") or ())],
            dict(signature.get("kwargs") or {}),
            {"callbacks": options.get("link"), "errbacks": options.get("link_error"), "chain": options.get("chain")}
            | {"chord": options.get("chord")},
        )
        body = marks.pack(*marks.attach(body[0], body[1], options), body[2])
        queue = options.get("queue")
        queue = str(getattr(queue, "name", queue) or self.harness.app.conf.task_default_queue)
        # A nested canvas is several messages, so it cannot be stored for replay.
        is_single = signature.get("subtask_type") is None and not isinstance(error, Incomplete)
        message = self._message(body if is_single else None, options, headers, {}, queue)
        self._record(message, {"args": body[0], "kwargs": body[1], "step": self.label, "options": options}, error)

    def is_dead(self, signature: Mapping[str, Any]) -> bool:
        """Return whether this callback already has an open dead letter for being unsendable. Raises Unpublished."""
        job_id = (signature.get("options") or {}).get("task_id")
        task = signature.get("task")
        if not isinstance(job_id, str) or not isinstance(task, str) or signature.get("subtask_type"):
            return False
        key = Key(job_key(job_id, b""), self._consumer(task))

        def read() -> bool:
            with self.harness.database.begin("read_dead_letter", key.job_id) as session:
                dead_letter = self.harness.store.dead_letters.get_open(session, key)
            return dead_letter is not None and not dead_letter.attempts and not dead_letter.deliveries

        return self._retry(read)

    def _retry[T](self, operation: Callable[[], T]) -> T:
        description = f"the dead letter of a callback of job {self.delivery.key.job_id}"
        return call_with_retry(operation, self.harness.settings.timeouts.outage_hold, description)

    def _consumer(self, task: str) -> str:
        job = self.harness.app.tasks.get(task)
        return job.spec.consumer if is_job(job) else outside_consumer(self.delivery.arrival.service, task)

    def _matches(self, callback: Arrival, stored: bytes) -> bool:
        """Return whether a stored digest belongs to arguments that are equivalent to the callback's."""
        if stored == callback.digest or self.harness.store.forms.drops_conflicts(callback.task):
            return True
        app = self.harness.app
        job = app.tasks.get(callback.task)
        return is_job(job) and arguments_match(stored, job.spec.signature, *decode_arguments(app, callback.message))

    def _message(
        self,
        body: Any,
        options: Mapping[str, Any],
        headers: dict[str, Any],
        properties: dict[str, Any],
        queue: str,
    ) -> Message:
        """Build the message to store. Its body is empty if `body` is None or cannot be serialized."""
        headers, properties = _storable(headers), _storable(properties)
        try:
            if body is None:
                raise TypeError("several messages")
            serializer = options.get("serializer") or self.harness.app.conf.task_serializer
            content_type, encoding, data = dumps(body, serializer=serializer)
            if method := options.get("compression"):
                data, headers["compression"] = compression.compress(data, method)
        except Exception:  # a serializer can raise anything
            return Message(b"", None, None, headers, properties, bounded(queue, 255))
        return Message(as_bytes(data), content_type, encoding, headers, properties, bounded(queue, 255))

    def _queue(self, headers: Mapping[str, Any], options: Mapping[str, Any]) -> str:
        """Choose the queue for a replay. The relay publishes only to queues, never to exchanges."""
        for queue in options.get("declare") or ():
            if name := getattr(queue, "name", None):
                return str(name)
        if not options.get("exchange") and options.get("routing_key"):
            return str(options["routing_key"])
        try:
            routed = self.harness.app.amqp.router.route({}, headers.get("task"))["queue"]
            return str(getattr(routed, "name", routed))
        except Exception:  # the application's router may need the arguments
            return str(self.harness.app.conf.task_default_queue)

    def _record(self, message: Message, view: Mapping[str, Any], error: Exception) -> None:
        """Write and report the dead letter. `view` holds the arguments as they are shown to operators."""
        callback = self._build_arrival(message, view)
        failure = self._failure(callback, error)
        letter_id = self._retry(lambda: self._write_unless_known(callback, view, failure))
        if letter_id is not None:
            self.harness.report(build_event(callback, Dead(_get_reason(failure), 0, failure, letter_id)))

    def _build_arrival(self, message: Message, view: Mapping[str, Any]) -> Arrival:
        own = self.delivery.arrival
        headers = message.headers
        task = name_task(headers.get("task"))
        job_id = job_key(headers.get("id"), repr(view).encode("utf-8", "replace"))
        return Arrival(
            service=own.service,
            consumer=self._consumer(task),
            task=task,
            job_id=job_id,
            message=message,
            digest=_digest(self.harness.app, message),
            priority=get_priority(message),
            tenant=header_string(headers.get(TENANT)),
            ordering_key=header_string(headers.get(ORDERING_KEY)),
            correlation_id=header_string(headers.get(CORRELATION)) or own.correlation_id or job_id,
        )

    def _failure(self, callback: Arrival, error: Exception) -> Failure:
        """Classify the failure as `broker` if there is a message to replay, otherwise as `undecodable`."""
        cause = unwrapped(error.__cause__ or error)
        own = self.delivery.arrival
        text = f"{self.label} of job {own.job_id} ({own.task}) can't be sent: {format_error(cause)}"
        is_replayable = bool(callback.message.body)
        return Failure(
            Kind.broker if is_replayable else Kind.undecodable,
            type(cause).__name__,
            text if is_replayable else f"{text}; {_NOT_REPLAYABLE}",
            classify(error).traceback,
            f"{callback.task}{UNSENT}{type(cause).__name__}",
        )

    def _write_unless_known(self, callback: Arrival, view: Mapping[str, Any], failure: Failure) -> int | None:
        """Return the new dead letter's ID, or None if the callback has already run, is in the inbox or is dead.

        If its ID was already used with different arguments, it is recorded as a `conflict` under a derived ID.
        """
        try:
            return self._write(callback, view, failure)
        except _AlreadyExists as found:
            if found.digest is None or callback.digest is None or self._matches(callback, found.digest):
                return None
        text = f"{failure.message}; its ID was already used with different arguments, and that job is unaffected"
        conflict = Failure(Kind.conflict, failure.error_type, text, failure.traceback, "conflict")
        try:
            return self._write(replace(callback, job_id=conflict_id(callback.job_id, callback.digest)), view, conflict)
        except _AlreadyExists:
            return None  # this conflict is a dead letter already

    def _write(self, callback: Arrival, view: Mapping[str, Any], failure: Failure) -> int | None:
        """Write a callback's fence, dead letter and audit entry in one transaction.

        Raises:
            DatabaseUnavailable: PostgreSQL cannot be reached.
            DBAPIError: Another transaction held the fence past the lock timeout.
        """
        store = self.harness.store
        own = self.delivery.arrival
        parent = {"job_id": own.job_id, "task": own.task, "consumer": own.consumer}
        key = Key(callback.job_id, callback.consumer)
        entry: FailureRecord = {
            **failure.to_dict(),
            "at": datetime.now(UTC).isoformat(timespec="milliseconds"),
            "attempt": 0,
            "worker": self.delivery.worker,
            "parent": parent,
        }
        with self.harness.database.begin("unsent_step", callback.job_id) as session:
            wait = self.harness.settings.timeouts.fence_wait_ms
            if not store.fence.take(session, key, FenceState.DEAD, relayed=False, digest=callback.digest, wait_ms=wait):
                fence = store.fence.get(session, key)
                raise _AlreadyExists(None if fence is None else fence.digest)
            if (row := store.inbox.find(session, key)) is not None:
                raise _AlreadyExists(row.digest or json_digest(row.message))
            return store.dead_letters.record(
                session,
                callback,
                _get_reason(failure),
                [entry],
                deliveries=0,
                payload=jsonable({**view, "parent": parent}),
                details={"comes_after": own.job_id},
            )


def _storable(values: dict[str, Any]) -> dict[str, Any]:
    """Return headers or properties in a storable form, falling back to their repr."""
    try:
        inbox.dumps(values)
        return values
    except Exception:  # a value may be of any type
        kept = {key: value for key, value in values.items() if isinstance(value, (str, int, type(None)))}
        return kept | {"harness_raw": bounded(saferepr(values, 10_000), 10_000)}


def _digest(app: Any, message: Message) -> bytes | None:
    """Compute the digest that a worker would compute, or return None if the message cannot be decoded."""
    try:
        return digest(*decode_arguments(app, message))
    except Exception:  # a serializer can raise anything
        return None


class _AlreadyExists(Exception):
    """Roll back because a job with this ID exists. `digest` is its argument digest, if known."""

    def __init__(self, digest: bytes | None) -> None:
        self.digest = digest


def _get_reason(failure: Failure) -> Reason:
    """Return the dead letter reason for a failure."""
    verdict = decide(failure, 1, Policy())
    assert isinstance(verdict, GiveUp), "an unsendable callback is never retried automatically"
    return verdict.reason
