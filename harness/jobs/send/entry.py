"""Build an inbox row from a call to `enqueue`, with the message that `.delay()` would have sent."""

import difflib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any

from celery import Celery
from celery.canvas import Signature, maybe_signature
from celery.local import Proxy
from kombu import Queue
from kombu.common import Broadcast
from kombu.exceptions import EncodeError
from pydantic import AfterValidator, AwareDatetime, BaseModel, BeforeValidator, ConfigDict, Field, ValidationError

from harness.arguments import marks
from harness.arguments.message import Message, digest, job_key
from harness.brokers.arguments import build_encode_error, build_original_header
from harness.brokers.capture import Captured, CapturingProducer
from harness.brokers.messages import CORRELATION, ORDERING_KEY, TENANT, decode_arguments
from harness.brokers.postgresql import check_size
from harness.canvas.callbacks import InvalidCallback, validate_callbacks
from harness.core.errors import UsageError
from harness.core.ids import uuid7
from harness.core.job_ids import normalize_id
from harness.jobs.options import check_send
from harness.jobs.options.messages import describe_invalid_option
from harness.jobs.options.values import printable
from harness.jobs.send.send_checks import reject_own_id
from harness.jobs.task import JobTask
from harness.runtime import is_job
from harness.store.enqueue import Entry
from harness.store.inbox import Arrival


def _job_id(text: str) -> str:
    if job_key(text, b"") != text:
        raise ValueError
    return text


_SECONDS = "a number of seconds or a timedelta, from 0 to a hundred years"
_TIME = "a datetime with a time zone"
_LABEL = "a printable string of 1 to 1000 bytes"

Label = Annotated[str, AfterValidator(printable(1000))]
Seconds = Annotated[
    float,
    BeforeValidator(lambda value: value.total_seconds() if isinstance(value, timedelta) else value),
    Field(ge=0, le=100 * 366 * 86_400.0),
]


class EnqueueOptions(BaseModel):
    """The validated options of one enqueue. `passed` holds signature options that go to Celery unchanged."""

    model_config = ConfigDict(strict=True, frozen=True, extra="forbid")

    job_id: Annotated[str, BeforeValidator(normalize_id), AfterValidator(_job_id)] | None = Field(
        None, description="a printable string of 1 to 255 characters, an integer or a UUID"
    )
    ordering_key: Label | None = Field(None, description=_LABEL)
    delay: Seconds | None = Field(None, description=_SECONDS)
    eta: AwareDatetime | None = Field(None, description=_TIME)
    priority: int | None = Field(None, ge=0, le=255, description="a whole number from 0 to 255")
    expires: Seconds | AwareDatetime | None = Field(None, description=f"{_SECONDS}; or {_TIME}")
    tenant: Label | None = Field(None, description=_LABEL)
    passed: dict[str, Any] = {}

    def __init__(self, **options: Any) -> None:
        try:
            super().__init__(**options)
        except ValidationError as error:
            raise UsageError(describe_invalid_option(type(self), options, error)) from None
        if self.delay is not None and self.eta is not None:
            raise UsageError("delay= and eta= were both given. Pass only one.")


NO_OPTIONS = EnqueueOptions()
#: The keyword options of `enqueue`.
OPTIONS = tuple(name for name in EnqueueOptions.model_fields if name != "passed")
#: Further options that a signature may have.
_PASSED = ("queue", "headers", "link", "link_error", "serializer", "compression", "shadow")
#: Celery's names for enqueue options.
_RENAMED = {"task_id": "job_id", "countdown": "delay"}


def build_signature_entry(app: Celery, call: Signature, options: EnqueueOptions) -> Entry:
    """Build the row for a signature. `options` override the signature's own."""
    call = maybe_signature(call, app=app)
    if type(call) is not Signature:
        raise UsageError(f"enqueue_many() takes single jobs, got a {call.subtask_type}. Pass it to harness.enqueue().")
    task = app.tasks.get(call.task)
    if not (isinstance(task, JobTask) and task.is_job):
        raise not_a_job(call.task)
    given = {_RENAMED.get(name, name): value for name, value in call.options.items() if value is not None}
    given.pop(marks.MARKS, None)
    if unknown := sorted(given.keys() - {*OPTIONS, *_PASSED}):
        raise UsageError(
            f"An enqueued job cannot have the option {unknown[0]!r}. Known: {', '.join(OPTIONS + _PASSED)}."
        )
    passed = {name: given.pop(name) for name in _PASSED if name in given}
    chosen = {name: value for name in OPTIONS if (value := getattr(options, name)) is not None}
    if chosen.keys() & {"delay", "eta"}:
        given = {name: value for name, value in given.items() if name not in ("delay", "eta")}
    args, kwargs = marks.attach(call.args or (), call.kwargs or {}, call.options)
    return make_entry(task, args, kwargs, EnqueueOptions(**(given | chosen), passed=passed))


def build_call_entry(
    app: Celery, job: Any, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> Entry:
    """Build the row for a job and its arguments. Raises UsageError for other tasks and misspelt options."""
    task = resolve_task(app, job)
    if isinstance(task, str):
        is_one = "is the name of a job" if is_job(app.tasks.get(task)) else "is a string"
        raise UsageError(
            f"{task!r} {is_one}. Give the job itself, whose signature is known: harness.enqueue(session, job, …)"
            f", or harness.enqueue(session, job.s(…)). By name: app.tasks[{task!r}]."
        )
    if not (isinstance(task, JobTask) and task.is_job) or task.app is not app:
        raise not_a_job(getattr(task, "name", task))
    parameters = task.spec.signature.sent.parameters
    if kwargs and not any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        for name in kwargs:
            if name not in parameters and (close := difflib.get_close_matches(name, OPTIONS, n=1, cutoff=0.8)):
                raise UsageError(
                    f"{name}= is not a parameter of {task.name} or an enqueue option. Did you mean {close[0]}=?"
                )
    if both := [name for name in options if name in parameters]:
        raise UsageError(
            f"{both[0]}= is an option of an enqueue and a parameter of {task.name}. Separate them: "
            f"harness.enqueue(session, {task.__name__}.s(…), {both[0]}=…)."
        )
    return make_entry(task, args, kwargs, EnqueueOptions(**options) if options else NO_OPTIONS)


def resolve_task(app: Celery, task: Any) -> Any:
    """Return the task behind a proxy.

    A shared task resolves through the current app, which in a new thread is Celery's default app. Use `app` instead.
    """
    if type(task) is Proxy:
        return app.tasks.get(task.name, task._get_current_object())
    return task._get_current_object() if isinstance(task, Proxy) else task


def reject_arguments(args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Raise UsageError if arguments were passed in addition to a signature."""
    if not (args or kwargs):
        return
    named = ", ".join([*(f"{name}=" for name in kwargs), *(repr(value)[:40] for value in args)])
    close = [f"{found[0]}=" for name in kwargs if (found := difflib.get_close_matches(name, OPTIONS, n=1))]
    meant = f". Did you mean {', '.join(close)}?" if close else "."
    raise UsageError(
        f"{named}: not an enqueue option{meant} A signature has its arguments already: "
        f"harness.enqueue(session, job.s(…), job_id=…). Options: {', '.join(OPTIONS)}."
    )


def not_a_job(name: object) -> UsageError:
    """Return the error for anything that is not a job of this app."""
    return UsageError(
        f"{name!r} is not a job of this app. Make it one with @harness.job, or send "
        "it with .delay() inside harness.sending()."
    )


def make_entry(
    task: JobTask, args: Sequence[Any], kwargs: Mapping[str, Any], options: EnqueueOptions, *, validate: bool = True
) -> Entry:
    """Build the row. Raises InvalidPayload or UsageError."""
    reject_own_id(task, options.job_id)
    if task.spec.steps:
        check_send(task, options.passed | {"ordering_key": options.ordering_key})
    original = args, kwargs
    args, kwargs = task.spec.signature.write(args, kwargs)  # before validation, which would exhaust an iterator
    if validate:
        task.spec.signature.check(args, kwargs)
        if task.has_fixed_parameters and (mismatch := task.spec.signature.find_mismatch(args, kwargs)):
            raise mismatch
    job_id = options.job_id or uuid7()
    message, expires = _build_message(task, job_id, args, kwargs, options)
    check_size(task.app.conf, task.name, len(message.body))
    if header := build_original_header(original, (args, kwargs)):
        message = replace(message, headers={**message.headers, **header})
    headers = message.headers
    priority = message.properties.get("priority")
    arrival = Arrival(
        service=task.spec.service,
        consumer=task.spec.consumer,
        task=task.name,
        job_id=job_id,
        message=message,
        digest=digest(*decode_arguments(task.app, message)),
        ordering_key=headers.get(ORDERING_KEY),
        tenant=headers.get(TENANT),
        priority=priority if type(priority) is int else 0,
        correlation_id=headers.get(CORRELATION) or job_id,
    )
    return Entry(arrival, options.delay or 0.0, options.eta, expires, generated_id=options.job_id is None)


def _build_message(
    task: JobTask, job_id: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: EnqueueOptions
) -> tuple[Message, datetime | None]:
    """Return the message and its expiry time. Raises UsageError or EncodeError."""
    app = task.app
    passed: dict[str, Any] = dict(task._get_exec_options()) | options.passed
    time_limit = passed.pop("time_limit", None)
    soft_time_limit = passed.pop("soft_time_limit", None)
    expires = resolve_expiry(options, passed.pop("expires", None))
    headers = _headers(task, options, passed.pop("headers", None))
    shadow = passed.pop("shadow", None) or task.shadow_name(args, kwargs, passed)
    links = _as_list(passed.pop("link", None))
    errbacks = _as_list(passed.pop("link_error", None))
    try:
        if links or errbacks:
            validate_callbacks({"callbacks": links, "errbacks": errbacks})
    except InvalidCallback as error:
        raise UsageError(f"A callback of {task.name} could never be sent: {error}.") from error
    if options.priority is not None:
        passed["priority"] = options.priority
    if not isinstance(passed.get("queue"), str | Queue | None):
        raise UsageError(f"queue={passed['queue']!r}: it must be a name, or a kombu.Queue.")
    routed = app.amqp.router.route(passed, task.name, args, kwargs, task)
    queue = routed.get("queue")
    root_id, parent_id = _root_and_parent(app, routed)
    made = app.amqp.as_task_v2(
        job_id,
        task.name,
        tuple(args),
        dict(kwargs),
        expires=expires,
        callbacks=links,
        errbacks=errbacks,
        reply_to=app.thread_oid,
        time_limit=time_limit,
        soft_time_limit=soft_time_limit,
        root_id=root_id,
        parent_id=parent_id,
        shadow=shadow,
        ignore_result=task.ignore_result,
    )
    messages: list[Captured] = []
    try:
        app.amqp.send_task_message(CapturingProducer(messages.append), task.name, made, headers=headers, **routed)
    except EncodeError as error:
        raise build_encode_error(app, task.name, made.body, error) from error
    message = messages[0].message
    name = _queue_name(task, queue, messages[0])
    return message if message.queue == name else replace(message, queue=name), expires


def resolve_expiry(options: EnqueueOptions, default: Any = None) -> datetime | None:
    """Return the expiry time from the options, or else from the task's `expires`."""
    expires = options.expires
    if expires is None and default is not None:
        expires = EnqueueOptions(expires=default).expires
    return datetime.now(UTC) + timedelta(seconds=expires) if isinstance(expires, float) else expires


def _headers(task: JobTask, options: EnqueueOptions, given: Any) -> dict[str, Any]:
    if not isinstance(given, Mapping | None):
        raise UsageError(f"headers={given!r}: they must be a mapping of names to values.")
    labels = {TENANT: options.tenant, ORDERING_KEY: options.ordering_key}
    return task.job_headers(given) | {name: value for name, value in labels.items() if value is not None}


def _root_and_parent(app: Celery, options: dict[str, Any]) -> tuple[Any, Any]:
    """Return the root and parent IDs of a message sent from a task, and add its inherited priority to `options`."""
    current = app.current_worker_task
    if not current:
        return None, None
    request = current.request
    if app.conf.task_inherit_parent_priority:
        options.setdefault("priority", (request.delivery_info or {}).get("priority"))
    return request.root_id or request.id, request.id


def _queue_name(task: JobTask, queue: Any, captured: Captured) -> str:
    """Return the job's queue, which the relay uses as the routing key on the default exchange."""
    if isinstance(queue, Broadcast):
        raise UsageError(f"{task.name} is routed to a broadcast, but a job runs once. Route it to a plain queue.")
    if queue is not None:
        return str(getattr(queue, "name", queue))
    if not captured.exchange_name and captured.routing_key:
        return str(captured.routing_key)
    raise UsageError(
        f"{task.name} is routed to the exchange {captured.exchange_name!r} without a queue. An enqueued job goes to "
        "exactly one queue: name a queue in task_routes."
    )


def _as_list(value: Any) -> Any:
    return value if isinstance(value, list | tuple | None) else [value]
