"""Checks of source queues on other brokers, and of brokers' dead-letter queues."""

from collections.abc import Iterator
from typing import Any

from kombu.exceptions import ChannelError

from harness.brokers.messages import is_redis_url
from harness.core.text import masked
from harness.features.sources.dead_letter_queues import DeadLetterQueue
from harness.features.sources.queues import OtherBroker, connect
from harness.ops.checks.facts import Facts, SourceQueueFacts
from harness.ops.checks.finding import Diagnosis, Observation, Severity, check
from harness.ops.checks.streams import is_persistent
from harness.runtime import Runtime

#: The connect timeout in seconds.
TIMEOUT = 5
_ABOUT = "`harness.source(…, url=…)`, `DeadLetterQueue(…)`"


def read(harness: Runtime) -> Iterator[SourceQueueFacts]:
    """Read the state of every dead-letter queue, and of every source queue on another broker."""
    for source in harness.sources.values():
        match source.origin:
            case OtherBroker(queue=queue, url=url, declare=declare):
                yield _read(harness, source, queue.name, url, declares=declare)
            case DeadLetterQueue(holder=str(name), url=url):
                yield _read(harness, source, name, url, declares=False)


def _read(harness: Runtime, source: Any, queue: str, url: str | None, *, declares: bool) -> SourceQueueFacts:
    name = source.name
    place = str(source.origin)
    try:
        with connect(harness, url, connect_timeout=TIMEOUT) as connection:
            connection.ensure_connection(max_retries=1, interval_start=0, timeout=TIMEOUT)
            channel = connection.default_channel
            if is_redis_url(url or connection.as_uri()):
                # Redis does not distinguish an empty list from a missing one.
                return SourceQueueFacts(
                    name, place, is_persistent=is_persistent(channel.client) if url is not None else None
                )
            return SourceQueueFacts(name, place, exists=declares or _queue_exists(channel, queue))
    except Exception as error:  # exception types vary by transport
        text = " ".join(str(error).split()) or type(error).__name__
        return SourceQueueFacts(name, place, problem=masked(text)[:200])


def _queue_exists(channel: Any, queue: str) -> bool:
    try:
        channel.queue_declare(queue, passive=True)
    except ChannelError as error:
        if str(error.reply_code) != "404":
            raise
        return False
    return True


@check(
    _ABOUT,
    Diagnosis(
        Severity.broken,
        means="The source receives nothing, and its messages may be lost.",
        do="Declare the queue as durable and bind it to its exchange. The receiver reconnects automatically.",
    ),
    Diagnosis(
        Severity.unknown,
        means="Its messages may not be ingested.",
        do="Check the URL and the server.",
    ),
    part="source_queues",
)
def source_queue(facts: Facts) -> Iterator[Observation]:
    for one in facts.source_queues:
        if one.problem:
            yield source_queue.diagnoses[1], f"The source {one.source!r} ({one.place}) cannot be read: {one.problem}."
        elif one.exists is False:
            yield f"The source {one.source!r}: there is no such queue ({one.place})."


@check(
    _ABOUT,
    Diagnosis(
        Severity.warning,
        means="A server restart silently loses the messages not yet ingested.",
        do="Set `appendonly yes` on the server.",
    ),
    part="source_queues",
)
def source_queue_persistence(facts: Facts) -> Iterator[Observation]:
    for one in facts.source_queues:
        if one.is_persistent is False:
            yield f"The server of the source {one.source!r} ({one.place}) has persistence disabled."
