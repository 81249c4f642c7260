"""Declared sources: where another system's messages come from, how they are read, and the job that each becomes.

`Receives` has the two methods of `Harness`: `receive` for one message in hand, `source` for all that come from a place.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, overload
from urllib.parse import urlsplit

from kombu import Exchange, Queue, binding
from kombu.transport import get_transport_cls

from harness.brokers.messages import is_redis, is_redis_url
from harness.core.errors import ConfigError, UsageError
from harness.core.text import masked
from harness.jobs.caller import is_async, run_async, run_steps
from harness.jobs.entry import not_a_job
from harness.jobs.task import JobTask
from harness.jobs.typed import TypedJob
from harness.runtime import Runtime
from harness.sources.incoming import Incoming, Received, incoming_entry, receive_steps
from harness.sources.queues import NO_STREAMS, OtherBroker
from harness.sources.readers import Fields
from harness.sources.subscription import Origin, Reader, Source, check_alone

if TYPE_CHECKING:
    from harness.jobs.typed import Async, Sync


class Receives(Runtime):
    """What `Harness` can do with messages of other systems."""

    @overload
    def receive(self, session: Sync, job: TypedJob[Any] | JobTask, message: Incoming, /) -> Received: ...
    @overload
    def receive(self, session: Async, job: TypedJob[Any] | JobTask, message: Incoming, /) -> Awaitable[Received]: ...

    def receive(self, session: Any, job: Any, message: Incoming, /) -> Any:
        """Take a message in, in the caller's transaction: once for its id, however often it comes.

            harness.receive(session, book, Incoming(id=delivery_id, arguments={"payload": payload}))

        `session`: as for `enqueue`. The arguments are not compared with the handler here: wrong ones become a dead
        letter when the job runs, so that taking in fails for technical reasons only. The same id with other arguments
        becomes a dead letter at once (`conflict`), in the same transaction.

        Returns a `Received`. Raises UsageError for what is no message, or can't be written as one.
        """
        task = _job_of(self, job)
        if not isinstance(message, Incoming):
            raise UsageError(
                f"{message!r} is no message. Write harness.receive(session, job, Incoming(id=…, arguments=…))."
            )
        steps = receive_steps(self, [incoming_entry(task, message)])
        if is_async(session):
            return _first(run_async(self, session, steps))
        return run_steps(self, session, steps)[0]

    def source(
        self,
        name: str,
        origin: Origin | None = None,
        *,
        job: TypedJob[Any] | JobTask,
        queue: str | Queue | None = None,
        exchange: str | Exchange | None = None,
        exchange_type: str = "topic",
        routing_keys: Sequence[str] = (),
        read: Reader | None = None,
        declare: bool = True,
        queue_arguments: Mapping[str, Any] | None = None,
        url: str | None = None,
    ) -> Source:
        """Declare from where messages of others are taken in, each as one `job`.

            harness.source("github", job=book, queue="webhooks", read=Fields(id="headers.X-GitHub-Delivery", …))

        They come from a queue, or from an `origin`. A receiver reads them: beside each worker, or
        `celery -A yourapp harness receive`. `read`: `Fields(…)` (the default: the body is an object with the arguments,
        the id is the property `message_id`), `CloudEvents(…)`, or a function of a `Delivered` that returns an
        `Incoming`. The rest is for a queue. `url` says where that is, if not on the app's broker. With `exchange` the
        queue is bound to it, by `routing_keys`. `declare=False` for a queue that the receiver may not make: it must be
        there then. `queue_arguments`: for instance `{"x-queue-type": "quorum"}`.

        Raises UsageError, here and at once, for what can't be: a name or a queue that another source has, arguments
        that the handler does not know.
        """
        task = _job_of(self, job)
        if not isinstance(name, str) or not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}", name):
            raise UsageError(
                f"source {name!r}: a name has 1 to 100 letters, digits, '.', '_' and '-', such as 'github'."
            )
        if name in self.sources:
            raise UsageError(f"There is a source {name!r} already. Give this one another name.")
        if origin is None:
            queue = _make_queue(name, queue, exchange, exchange_type, routing_keys, queue_arguments)
            _check_queue(name, queue)
            if url is not None:
                origin, queue = OtherBroker(queue, _checked_url(name, url), declare), None
        elif not isinstance(origin, Origin):
            raise UsageError(f"source {name!r}: {origin!r} is no origin of messages. Is queue={origin!r} meant?")
        elif queue is not None or exchange is not None or routing_keys or queue_arguments or url is not None:
            raise UsageError(f"source {name!r}: it has an origin, {origin}; leave out what belongs to a queue.")
        reader = Fields() if read is None else read
        _check_reader(name, task, reader)
        # What is declared elsewhere is not on the app's broker: there is the queue of its replays, which is ours.
        made = Source(name, task, reader, queue, declare or origin is not None, origin)
        check_alone(made, self.sources.values())
        self.sources[name] = made
        if origin is not None and origin.resend_window:
            task.__dict__.pop("spec", None)  # cached, and its fence retention depends on the job's sources
        return made


def chosen_sources(harness: Runtime, names: Sequence[str] = ()) -> list[Source]:
    """The sources of these names, all without any. Raises ConfigError for one that can't be received from."""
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
                "each message would go to one of the two. Give the source a queue of its own."
            )
        other = source.origin_of(OtherBroker)
        queue, on_redis = (source.queue, is_redis(conf)) if other is None else (other.queue, is_redis_url(other.url))
        exchanges = [queue.exchange, *(bound.exchange for bound in queue.bindings or ())]
        if on_redis and any(exchange is not None and exchange.type == "fanout" for exchange in exchanges):
            raise ConfigError(
                f"The source {source.name!r}: a fanout exchange on a Redis-protocol broker keeps nothing for a "
                "receiver that is away. Use a topic exchange, or a plain queue."
            )
        # A wrong route of the job would make a dead letter of each message.
        try:
            incoming_entry(source.job, Incoming(id="route"), source.name)
        except UsageError as error:
            raise ConfigError(f"The source {source.name!r}: {error}") from error
    return sources


async def _first(answers: Awaitable[list[Received]]) -> Received:
    return (await answers)[0]


def _job_of(harness: Runtime, job: Any) -> JobTask:
    """The job behind what a caller passes. Raises UsageError where it is none of this app."""
    task = job._get_current_object() if hasattr(job, "_get_current_object") else job  # a shared task is a proxy
    if not (isinstance(task, JobTask) and task.is_job) or task.app is not harness.app:
        raise not_a_job(getattr(task, "name", task))
    return task


def _make_queue(
    name: str,
    queue: Any,
    exchange: Any,
    kind: str,
    routing_keys: Sequence[str],
    arguments: Mapping[str, Any] | None,
) -> Queue:
    if not isinstance(queue, Queue):
        queue = _bound_queue(name, queue, exchange, kind, routing_keys)
    elif exchange is not None or routing_keys:
        raise UsageError(f"source {name!r}: a Queue has its own exchange and routing keys; leave these out.")
    if arguments:
        queue.queue_arguments = {**(queue.queue_arguments or {}), **arguments}
    return queue


def _bound_queue(name: str, queue: Any, exchange: Any, kind: str, routing_keys: Sequence[str]) -> Queue:
    if not isinstance(queue, str) or not queue or len(queue.encode()) > 255:
        raise UsageError(f"source {name!r}: queue={queue!r}. It is the name of a queue, or a kombu Queue.")
    if isinstance(routing_keys, str):
        raise UsageError(f"source {name!r}: routing_keys={routing_keys!r}. It is a list: [{routing_keys!r}].")
    if exchange is None or exchange == "":
        if routing_keys:
            raise UsageError(f"source {name!r}: routing_keys= without exchange=. Name the exchange that has them.")
        return Queue(queue, Exchange(""), routing_key=queue, durable=True)
    if isinstance(exchange, str):
        kinds = ("direct", "fanout", "topic", "headers")
        if kind not in kinds:
            raise UsageError(f"source {name!r}: exchange_type={kind!r}. Known: {', '.join(kinds)}.")
        exchange = Exchange(exchange, type=kind, durable=True)
    if exchange.type in ("direct", "topic") and not routing_keys:
        example = "['#'] for all messages" if exchange.type == "topic" else f"[{queue!r}]"
        raise UsageError(
            f"source {name!r}: a {exchange.type} exchange needs routing_keys=, for example {example}; without one "
            "nothing would come."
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
        text = f"source {name!r}: url={masked(repr(url))}. It is that of a broker, such as amqp://user:password@host//."
        raise UsageError(text) from error
    return str(url)


def _check_queue(name: str, queue: Queue) -> None:
    if (queue.queue_arguments or {}).get("x-queue-type") == "stream":
        raise UsageError(f"source {name!r}: {NO_STREAMS}")
    if not queue.name:
        raise UsageError(f"source {name!r}: its queue has no name, so nothing would stay while no receiver runs.")


def _check_reader(name: str, task: JobTask, reader: Any) -> None:
    if not callable(reader) or inspect.isclass(reader):
        raise UsageError(
            f"source {name!r}: read={reader!r}. Pass Fields(…), CloudEvents(…), or a function that takes a Delivered "
            "and returns an Incoming."
        )
    # Arguments that have a path each can be compared with the handler before any message comes.
    arguments = getattr(reader, "arguments", None)
    if not isinstance(arguments, Mapping):
        return
    parameters = task.signature_of_handler.sent.parameters
    kinds = inspect.Parameter
    named = {n: p for n, p in parameters.items() if p.kind in (kinds.POSITIONAL_OR_KEYWORD, kinds.KEYWORD_ONLY)}
    any_name = any(p.kind is kinds.VAR_KEYWORD for p in parameters.values())
    unknown = [n for n in arguments if n not in named]
    if unknown and not any_name:
        raise UsageError(
            f"source {name!r}: {task.name} has no parameter {unknown[0]!r} that a message can carry. It has: "
            f"{', '.join(named) or 'none'}."
        )
    missing = [n for n, p in named.items() if p.default is kinds.empty and n not in arguments]
    if missing:
        raise UsageError(
            f"source {name!r}: nothing says where {missing[0]!r} of {task.name} stands in a message. Add it to "
            "arguments=, or give the parameter a default."
        )
