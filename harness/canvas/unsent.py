"""A next step that can never be sent becomes a dead letter of its own: else nothing would show where the work ended.

Begin with `UnsentStep`. A step that is no job of this service is kept under a key that no message can name. When an
operator replays it, the relay hands it to the broker once, because no worker would ever take its row out of the inbox.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

from celery.utils.saferepr import saferepr
from kombu import compression
from kombu.serialization import dumps

from harness.brokers.messages import CORRELATION, NO_TASK, ORDERING_KEY, TENANT, arguments_of
from harness.canvas.publishing import Incomplete, hold, text_of, unwrapped
from harness.core.digest import conflict_id, digest_of_json, same_content
from harness.core.failure import Failure, Kind, Reason, classify
from harness.core.message import Message, job_key, jsonable
from harness.core.message import digest as digest_of
from harness.core.outcome import Dead
from harness.core.policy import GiveUp, Policy, decide
from harness.core.text import bounded
from harness.db.database import Database
from harness.delivery.types import Delivery, JobSpec, Limits
from harness.observe import event_of
from harness.runtime import Runtime
from harness.store import inbox
from harness.store.fence import FenceState, Key
from harness.store.inbox import Arrival, consumer_of
from harness.store.store import Store

_PROPERTIES = ("correlation_id", "reply_to", "priority", "message_id", "type", "app_id")
_NO_BYTES = "no message could be made of it, so that there is nothing to replay; its arguments are in the payload"


@dataclass(frozen=True, slots=True)
class Step:
    """A step as far as it could be made. `consumer`: of a job of this service, None for any other task.

    `matches(digest)`: is it one of these arguments, however they were written? `view` shows them to people. `parent` is
    the job whose next step it is: `job_id`, `task`, `consumer`.
    """

    service: str
    consumer: str | None
    task: str
    job_id: str
    message: Message
    digest: bytes | None
    priority: int
    tenant: str | None
    ordering_key: str | None
    correlation_id: str | None
    matches: Callable[[bytes], bool]
    view: Mapping[str, Any]
    parent: Mapping[str, str]

    @property
    def arrival(self) -> Arrival:
        return Arrival(
            service=self.service,
            consumer=self.consumer or consumer_of(self.service, self.task),
            task=self.task,
            job_id=self.job_id,
            message=self.message,
            digest=self.digest,
            priority=self.priority,
            tenant=self.tenant,
            ordering_key=self.ordering_key,
            correlation_id=self.correlation_id or self.job_id,
        )


class UnsentStep:
    """Writes the dead letter of a step of one job. `which` is the step: "link 0", "chain"."""

    def __init__(self, harness: Runtime, delivery: Delivery, seconds: float, which: str) -> None:
        self.harness, self.delivery, self.seconds, self.which = harness, delivery, seconds, which

    def of_publish(self, body: Any, options: Mapping[str, Any], error: Exception) -> None:
        """A message that Celery has made, and that can't be encoded or is refused by the broker. Raises Unpublished."""
        headers = dict(options.get("headers") or {})
        properties = {key: options[key] for key in _PROPERTIES if options.get(key) is not None}
        args, kwargs = (body[0], body[1]) if isinstance(body, (tuple, list)) and len(body) > 1 else ((), {})
        message = self._message(body, options, headers, properties, self._queue(headers, options))
        exchange = options.get("exchange")
        route = {"exchange": str(getattr(exchange, "name", exchange) or ""), "routing_key": options.get("routing_key")}
        self._write(message, {"args": args, "kwargs": kwargs, "step": self.which, **route}, error)

    def of_signature(self, signature: Mapping[str, Any], args: Sequence[Any], error: Exception) -> None:
        """A step of which Celery could not make a message. Raises Unpublished."""
        options = signature.get("options") or {}
        own = self.delivery.arrival
        headers = {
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
        queue = options.get("queue")
        queue = str(getattr(queue, "name", queue) or self.harness.app.conf.task_default_queue)
        # A group is no message, but several.
        alone = signature.get("subtask_type") is None and not isinstance(error, Incomplete)
        message = self._message(body if alone else None, options, headers, {}, queue)
        self._write(message, {"args": body[0], "kwargs": body[1], "step": self.which, "options": options}, error)

    def is_dead(self, signature: Mapping[str, Any]) -> bool:
        """Is the step, whose id is set, a dead letter because it could not be sent? Raises Unpublished."""
        job_id, task = (signature.get("options") or {}).get("task_id"), signature.get("task")
        if not isinstance(job_id, str) or not isinstance(task, str) or signature.get("subtask_type"):
            return False
        consumer = self._consumer(task) or consumer_of(self.delivery.arrival.service, task)
        key = Key(job_key(job_id, b""), consumer)

        def read() -> bool:
            with self.harness.database.begin("read_dead_letter", key.job_id) as session:
                letter = self.harness.store.dead_letters.open_of(session, key)
            return letter is not None and not letter.attempts and not letter.deliveries

        return hold(read, self.seconds, f"the dead letter of a next step of job {self.delivery.key.job_id}")

    def _consumer(self, task: str) -> str | None:
        spec = self._spec(task)
        return None if spec is None else spec.consumer

    def _spec(self, task: str) -> JobSpec | None:
        job = self.harness.app.tasks.get(task)
        return job.spec if getattr(job, "is_job", False) else None

    def _matches(self, task: str, message: Message) -> Callable[[bytes], bool]:
        spec, digest = self._spec(task), _digest(self.harness.app, message)

        def matches(stored: bytes) -> bool:
            if spec is None or digest is None or stored == digest:
                return stored == digest
            return same_content(stored, spec.signature, *arguments_of(self.harness.app, message))

        return matches

    def _message(
        self,
        body: Any,
        options: Mapping[str, Any],
        headers: dict[str, Any],
        properties: dict[str, Any],
        queue: str,
    ) -> Message:
        """The message; without a body where it has no form as bytes, or `body` is None."""
        headers, properties = _storable(headers), _storable(properties)
        try:
            if body is None:
                raise TypeError("several messages")
            serializer = options.get("serializer") or self.harness.app.conf.task_serializer
            content_type, encoding, data = dumps(body, serializer=serializer)
            if method := options.get("compression"):
                data, headers["compression"] = compression.compress(data, method)
        except Exception:
            return Message(b"", None, None, headers, properties, bounded(queue, 255))
        data = data.encode("utf-8", "surrogatepass") if isinstance(data, str) else bytes(data)
        return Message(data, content_type, encoding, headers, properties, bounded(queue, 255))

    def _queue(self, headers: Mapping[str, Any], options: Mapping[str, Any]) -> str:
        """Where a replay sends it: never to an exchange that the step names, because the relay knows queues only."""
        for queue in options.get("declare") or ():
            if name := getattr(queue, "name", None):
                return str(name)
        if not options.get("exchange") and options.get("routing_key"):
            return str(options["routing_key"])
        try:
            routed = self.harness.app.amqp.router.route({}, headers.get("task"))["queue"]
            return str(getattr(routed, "name", routed))
        except Exception:
            return str(self.harness.app.conf.task_default_queue)

    def _write(self, message: Message, view: Mapping[str, Any], error: Exception) -> None:
        harness = self.harness
        step = self._step(message, view)
        failure = self._failure(step, error)
        limits = harness.settings.limits
        letter_id = hold(
            lambda: write_unsent(harness.database, harness.store, step, failure, self.delivery.worker, limits),
            self.seconds,
            f"the dead letter of a next step of job {self.delivery.key.job_id}",
        )
        if letter_id is not None:
            harness.report(event_of(step.arrival, Dead(reason_of(failure), 0, failure, letter_id)))

    def _step(self, message: Message, view: Mapping[str, Any]) -> Step:
        own, headers = self.delivery.arrival, message.headers
        task = headers.get("task")
        task = bounded(task, 255) if isinstance(task, str) and task else NO_TASK
        return Step(
            service=own.service,
            consumer=self._consumer(task),
            task=task,
            job_id=job_key(headers.get("id"), repr(view).encode("utf-8", "replace")),
            message=message,
            digest=_digest(self.harness.app, message),
            priority=_small(message.properties.get("priority")),
            tenant=_text(headers.get(TENANT)),
            ordering_key=_text(headers.get(ORDERING_KEY)),
            correlation_id=_text(headers.get(CORRELATION)) or own.correlation_id,
            matches=self._matches(task, message),
            view=view,
            parent={"job_id": own.job_id, "task": own.task, "consumer": own.consumer},
        )

    def _failure(self, step: Step, error: Exception) -> Failure:
        """Its kind is `broker` where the broker refuses the message, `undecodable` where none could be made."""
        cause = unwrapped(error.__cause__ or error) or error
        own = self.delivery.arrival
        text = f"{self.which} of job {own.job_id} ({own.task}) can't be sent: {text_of(cause)}"
        whole = bool(step.message.body)
        return Failure(
            Kind.broker if whole else Kind.undecodable,
            type(cause).__name__,
            text if whole else f"{text}; {_NO_BYTES}",
            classify(error).traceback,
            f"{step.task}:unsent:{type(cause).__name__}",
        )


def _storable(values: dict[str, Any]) -> dict[str, Any]:
    """The headers or properties as the tables keep them; as text where they have no such form."""
    try:
        inbox.dumps(values)
        return values
    except Exception:
        kept = {key: value for key, value in values.items() if isinstance(value, (str, int, type(None)))}
        return kept | {"harness_raw": bounded(saferepr(values, 10_000), 10_000)}


def _digest(app: Any, message: Message) -> bytes | None:
    """As the worker that runs it makes it."""
    try:
        return digest_of(*arguments_of(app, message))
    except Exception:
        return None


def _small(value: object) -> int:
    return value if type(value) is int and -32_768 <= value <= 32_767 else 0


def _text(value: object) -> str | None:
    return bounded(value, 1000) if isinstance(value, str) else None


# The dead letter, in a transaction of its own.


def write_unsent(
    database: Database, store: Store, step: Step, failure: Failure, worker: str, limits: Limits
) -> int | None:
    """Write fence, dead letter and audit row of a step; returns the id of the dead letter.

    None where its job is known: it was sent before, waits in the inbox, or is a dead letter. Where the id is that of a
    job with other arguments, the dead letter has an id of its own (`conflict`), as if the step had been delivered.
    Raises DatabaseUnavailable, and DBAPIError where another transaction holds the fence for too long.
    """
    try:
        return _write(database, store, step, step.job_id, failure, worker, limits)
    except _Known as found:
        if found.digest is None or step.digest is None or step.matches(found.digest):
            return None
    text = f"{failure.message}; and its id is that of a job with other arguments, which is not touched"
    other = Failure(Kind.conflict, failure.error_type, text, failure.traceback, "conflict")
    try:
        return _write(database, store, step, conflict_id(step.job_id, step.digest), other, worker, limits)
    except _Known:
        return None  # this conflict is a dead letter already


class _Known(Exception):
    """Rolls back: there is a job of this id already. `digest` is that of its arguments, None where it is not known."""

    def __init__(self, digest: bytes | None) -> None:
        self.digest = digest


def _write(
    database: Database, store: Store, step: Step, job_id: str, failure: Failure, worker: str, limits: Limits
) -> int | None:
    arrival = replace(step.arrival, job_id=job_id)
    key, reason = Key(job_id, arrival.consumer), reason_of(failure)
    entry = failure.to_dict() | {
        "at": datetime.now(UTC).isoformat(timespec="milliseconds"),
        "attempt": 0,
        "worker": worker,
        "parent": dict(step.parent),
    }
    with database.begin("unsent_step", job_id) as session:
        wait = limits.fence_wait_ms
        if not store.fence.take(session, key, FenceState.DEAD, relayed=False, digest=step.digest, wait_ms=wait):
            fence = store.fence.look(session, key)
            raise _Known(None if fence is None else fence.digest)
        if (row := store.inbox.find(session, key)) is not None:
            raise _Known(row.digest or digest_of_json(row.message))
        letter_id = store.dead_letters.write(
            session,
            arrival,
            reason=reason,
            attempts=0,
            deliveries=0,
            failures=[entry],
            payload=jsonable({**step.view, "parent": dict(step.parent)}),
        )
        store.audit.write(
            session,
            service=step.service,
            actor=worker or "harness",
            action="dead_lettered",
            letter_id=letter_id,
            consumer=key.consumer,
            job_id=key.job_id,
            reason=str(reason),
            details={"attempts": 0, "error_type": failure.error_type, "comes_after": step.parent["job_id"]},
        )
    return letter_id


def reason_of(failure: Failure) -> Reason:
    """Why the step is dead."""
    verdict = decide(failure, 1, Policy())
    assert isinstance(verdict, GiveUp), "a step that can't be sent is not tried again by itself"
    return verdict.reason
