"""`Harness.receive` and `Harness.source`, with the validation of source declarations."""

import inspect
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Any
from urllib.parse import urlsplit

from kombu import Exchange, Queue, binding
from kombu.transport import get_transport_cls

from harness.brokers.messages import is_redis, is_redis_url
from harness.brokers.postgresql import is_postgresql
from harness.core.callables import reject_async
from harness.core.errors import ConfigError, UsageError
from harness.core.text import masked
from harness.features.sources.incoming import Incoming, incoming_entry, receive_steps
from harness.features.sources.queues import NO_STREAMS, OtherBroker
from harness.features.sources.readers import Fields
from harness.features.sources.subscription import Origin, Reader, Source
from harness.jobs.binding import get_sent_parameters
from harness.jobs.send.caller import is_async, run_async, run_steps
from harness.jobs.send.entry import not_a_job
from harness.jobs.task import JobTask
from harness.runtime import Runtime


@dataclass(frozen=True)
class QueueOptions:
    """The arguments of `Harness.source` that describe a queue."""

    queue: str | Queue | None
    exchange: str | Exchange | None
    exchange_type: str
    keys: Sequence[str]
    arguments: Mapping[str, Any] | None
    declare: bool
    url: str | None


def receive(harness: Runtime, session: Any, job: Any, message: Incoming) -> Any:
    """Implement `Harness.receive`."""
    task = _resolve_job(harness, job)
    if not isinstance(message, Incoming):
        raise UsageError(
            f"{message!r} is not an Incoming. Write harness.receive(session, job, Incoming(id=…, arguments=…))."
        )
    steps = receive_steps(harness, [incoming_entry(task, message)])
    if is_async(session):
        return run_async(harness, session, steps, "receive", itemgetter(0))
    return run_steps(harness, session, steps)[0]


def declare_source(
    harness: Runtime, name: str, origin: Origin | None, job: Any, read: Reader | None, options: QueueOptions
) -> Source:
    """Implement `Harness.source`."""
    task = _resolve_job(harness, job)
    if not isinstance(name, str) or not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}", name):
        raise UsageError(
            f"source {name!r}: the name must be 1 to 100 letters, digits, '.', '_' or '-', such as 'github'."
        )
    if name in harness.sources:
        raise UsageError(f"A source named {name!r} already exists. Choose another name.")
    queue = None
    if origin is None:
        queue = _make_queue(name, options)
        if options.url is not None:
            origin, queue = OtherBroker(queue, _checked_url(name, options.url), options.declare), None
    elif not isinstance(origin, Origin):
        raise UsageError(f"source {name!r}: {origin!r} is not an Origin. Did you mean queue={origin!r}?")
    elif (options.queue, options.exchange, options.url) != (None, None, None) or options.keys or options.arguments:
        raise UsageError(f"source {name!r}: queue options cannot be combined with an origin ({origin}).")
    reader = Fields() if read is None else read
    _check_reader(name, task, reader)
    # With an origin, the only queue on the app's broker is the replay queue, which is always declared.
    made = Source(name, task, reader, queue, options.declare or origin is not None, origin)
    for other in harness.sources.values():
        if other.reads == made.reads:
            raise UsageError(
                f"source {name!r}: {made.place} is already read by the source {other.name!r}, so they would "
                "compete for its messages. Give each its own origin, or merge them into one source."
            )
    harness.sources[name] = made
    if origin is not None and origin.resend_window:
        task.__dict__.pop("spec", None)  # cached, and its fence retention depends on the job's sources
    return made


def chosen_sources(harness: Runtime, names: Sequence[str] = ()) -> list[Source]:
    """Return the named sources, or all of them. Raises ConfigError for an unknown or unusable one."""
    harness.app.finalize()
    declared = harness.sources
    unknown = [name for name in names if name not in declared]
    if unknown:
        listed = ", ".join(declared) or "none"
        raise ConfigError(f"The app has no source {unknown[0]!r}. Its sources: {listed}.")
    if not declared:
        raise ConfigError('The app declares no source: harness.source("name", job=…, queue=…).')
    sources = [declared[name] for name in names] or list(declared.values())
    conf = harness.app.conf
    read_by_workers = {conf.task_default_queue, *(queue.name for queue in conf.task_queues or ())}
    for source in sources:
        if source.queue.name in read_by_workers:
            raise ConfigError(
                f"The source {source.name!r} reads the queue {source.queue.name!r}, which the workers read as well: "
                "they would compete for its messages. Give the source a queue of its own."
            )
        other = source.get_origin(OtherBroker)
        if source.origin is None and is_postgresql(conf):
            raise ConfigError(
                f"The source {source.name!r} reads a queue of the app's broker, but no other system can publish to "
                "harness://. Pass the queue's broker as url=."
            )
        queue, on_redis = (source.queue, is_redis(conf)) if other is None else (other.queue, is_redis_url(other.url))
        exchanges = [queue.exchange, *(bound.exchange for bound in queue.bindings or ())]
        if on_redis and any(exchange is not None and exchange.type == "fanout" for exchange in exchanges):
            raise ConfigError(
                f"The source {source.name!r}: a fanout exchange on a Redis-protocol broker keeps nothing for a "
                "disconnected receiver. Use a topic exchange, or a plain queue."
            )
        # Fail early: a bad route would turn every message into a dead letter.
        try:
            incoming_entry(source.job, Incoming(id="route"), source.name)
        except UsageError as error:
            raise ConfigError(f"The source {source.name!r}: {error}") from error
    return sources


def _resolve_job(harness: Runtime, job: Any) -> JobTask:
    """Resolve `job` to its task. Raises UsageError unless it is a job of this app."""
    task = job._get_current_object() if hasattr(job, "_get_current_object") else job  # a shared task is a proxy
    if not (isinstance(task, JobTask) and task.is_job) or task.app is not harness.app:
        raise not_a_job(getattr(task, "name", task))
    return task


def _make_queue(name: str, options: QueueOptions) -> Queue:
    queue = options.queue
    if not isinstance(queue, Queue):
        queue = _bound_queue(name, queue, options.exchange, options.exchange_type, options.keys)
    elif options.exchange is not None or options.keys:
        raise UsageError(f"source {name!r}: a Queue has its own bindings; remove exchange= and routing_keys=.")
    if options.arguments:
        queue.queue_arguments = {**(queue.queue_arguments or {}), **options.arguments}
    if (queue.queue_arguments or {}).get("x-queue-type") == "stream":
        raise UsageError(f"source {name!r}: {NO_STREAMS}")
    if not queue.name:
        raise UsageError(f"source {name!r}: the queue needs a name, or messages are lost while no receiver runs.")
    return queue


def _bound_queue(name: str, queue: Any, exchange: Any, kind: str, routing_keys: Sequence[str]) -> Queue:
    if not isinstance(queue, str) or not queue or len(queue.encode()) > 255:
        raise UsageError(f"source {name!r}: queue={queue!r}. Expected the name of a queue, or a kombu Queue.")
    if isinstance(routing_keys, str):
        raise UsageError(f"source {name!r}: routing_keys={routing_keys!r}. Expected a list: [{routing_keys!r}].")
    if exchange is None or exchange == "":
        if routing_keys:
            raise UsageError(f"source {name!r}: routing_keys= requires exchange=.")
        return Queue(queue, Exchange(""), routing_key=queue, durable=True)
    if isinstance(exchange, str):
        kinds = ("direct", "fanout", "topic", "headers")
        if kind not in kinds:
            raise UsageError(f"source {name!r}: exchange_type={kind!r}. Expected one of: {', '.join(kinds)}.")
        exchange = Exchange(exchange, type=kind, durable=True)
    if exchange.type in ("direct", "topic") and not routing_keys:
        example = "['#'] for all messages" if exchange.type == "topic" else f"[{queue!r}]"
        raise UsageError(
            f"source {name!r}: a {exchange.type} exchange needs routing_keys=, for example {example}; without one "
            "no messages would arrive."
        )
    keys = [*routing_keys] or [""]
    if len(keys) == 1:
        return Queue(queue, exchange, routing_key=keys[0], durable=True)
    return Queue(queue, bindings=[binding(exchange, routing_key=key) for key in keys], durable=True)


def _checked_url(name: str, url: Any) -> str:
    try:
        scheme = urlsplit(url).scheme
        get_transport_cls(scheme.replace("valkey", "redis") or "none at all")
    except Exception as error:
        text = f"source {name!r}: url={masked(repr(url))}. Expected a broker URL, such as amqp://user:password@host//."
        raise UsageError(text) from error
    return str(url)


def _check_reader(name: str, task: JobTask, reader: Any) -> None:
    if not callable(reader) or inspect.isclass(reader):
        raise UsageError(
            f"source {name!r}: read={reader!r}. Pass Fields(…), CloudEvents(…), or a function that takes a Delivered "
            "and returns an Incoming."
        )
    reject_async(reader, f"source {name!r}: read=", "message")
    # Arguments mapped by name can be checked against the handler now.
    arguments = getattr(reader, "arguments", None)
    if not isinstance(arguments, Mapping):
        return
    parameters = get_sent_parameters(task)
    kinds = inspect.Parameter
    named = {n: p for n, p in parameters.items() if p.kind in (kinds.POSITIONAL_OR_KEYWORD, kinds.KEYWORD_ONLY)}
    any_name = any(p.kind is kinds.VAR_KEYWORD for p in parameters.values())
    unknown = [n for n in arguments if n not in named]
    if unknown and not any_name:
        raise UsageError(
            f"source {name!r}: {task.name} has no parameter {unknown[0]!r} that a message can set. Available: "
            f"{', '.join(named) or 'none'}."
        )
    missing = [n for n, p in named.items() if p.default is kinds.empty and n not in arguments]
    if missing:
        raise UsageError(
            f"source {name!r}: parameter {missing[0]!r} of {task.name} has no path. Add it to "
            "arguments=, or give the parameter a default."
        )
