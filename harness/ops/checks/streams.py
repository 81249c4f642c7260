"""Checks of the persistence and consumer groups of Redis stream sources."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

from redis.exceptions import RedisError

from harness.features.sources.redis_streams import GONE_AFTER, RedisStream, connect
from harness.ops.checks.facts import Facts, StreamFacts
from harness.ops.checks.finding import Diagnosis, Observation, Severity, check
from harness.runtime import Runtime

_ABOUT = "`harness.source(…, RedisStream(…))`"


def read(harness: Runtime) -> tuple[StreamFacts, ...]:
    """Read the stream and consumer group of every Redis stream source."""
    found = ((source.name, source.get_origin(RedisStream)) for source in harness.sources.values())
    return tuple(_read(name, origin) for name, origin in found if origin is not None)


def _read(source: str, origin: RedisStream) -> StreamFacts:
    try:
        with closing(connect(origin.url)) as client:
            found = is_persistent(client)
            groups: Any = client.xinfo_groups(origin.stream) if client.exists(origin.stream) else []
            group = next((one for one in groups if one["name"] == origin.group.encode()), None)
            if group is None:
                return StreamFacts(source, str(origin), is_persistent=found)
            stream: Any = client.xinfo_stream(origin.stream)
            consumers: Any = client.xinfo_consumers(origin.stream, origin.group)
            gone = [one for one in consumers if one["idle"] > GONE_AFTER.total_seconds() * 1000]
            return StreamFacts(
                source,
                str(origin),
                is_persistent=found,
                has_group=True,
                abandoned=sum(one["pending"] for one in gone),
                lost=_lost(stream, group),
            )
    except RedisError as error:
        return StreamFacts(source, str(origin), problem=str(error)[:200])


def is_persistent(client: Any) -> bool | None:
    """Return whether the server persists its data, or None if unknown."""
    try:
        if int(client.info("persistence").get("aof_enabled", 0)):
            return True
        return bool(client.config_get("save").get("save"))
    except RedisError:
        return None


def _lost(stream: dict[Any, Any], group: dict[Any, Any]) -> int:
    """Count the entries removed before the group read them, from Redis's added and read counters."""
    added = stream.get("entries-added")
    read = group.get("entries-read")
    if added is None or read is None:
        return 0
    return max(0, int(added) - int(stream["length"]) - int(read))


@check(
    _ABOUT,
    Diagnosis(
        Severity.broken,
        means="Entries are lost: the stream was trimmed, or they were deleted, before this service had read them.",
        do="Trim by age (`XTRIM … MINID`), allowing for the slowest group, instead of by length (`MAXLEN`). Ask the "
        "sender to resend them.",
    ),
    part="streams",
)
def stream_trimmed(facts: Facts) -> Iterator[Observation]:
    for one in facts.streams:
        if one.lost:
            yield f"The source {one.source!r} ({one.place}) has missed {one.lost} entries."


@check(
    _ABOUT,
    Diagnosis(
        Severity.warning,
        means="This service is not reading the stream.",
        do="Start a receiver, which creates the group. Entries trimmed before then are lost.",
    ),
    Diagnosis(Severity.unknown, means="Lost entries cannot be detected.", do="Check the URL and the server."),
    part="streams",
)
def stream_group(facts: Facts) -> Iterator[Observation]:
    for one in facts.streams:
        if one.problem:
            yield (
                stream_group.diagnoses[1],
                f"The source {one.source!r} ({one.place}) cannot be read: {one.problem}.",
            )
        elif not one.has_group:
            yield f"The source {one.source!r}: there is no such group ({one.place})."


@check(
    _ABOUT,
    Diagnosis(
        Severity.warning,
        means="These entries were delivered to dead consumers and have not been reclaimed.",
        do="Start a receiver, which reclaims them. If one is running, check its log.",
    ),
    part="streams",
)
def stream_pending(facts: Facts) -> Iterator[Observation]:
    for one in facts.streams:
        if one.abandoned:
            yield f"The source {one.source!r} ({one.place}) has {one.abandoned} pending entries of inactive consumers."


@check(
    _ABOUT,
    Diagnosis(
        Severity.warning,
        means="A server restart silently loses the entries not yet ingested.",
        do="Set `appendonly yes` on the server.",
    ),
    part="streams",
)
def stream_persistence(facts: Facts) -> Iterator[Observation]:
    for one in facts.streams:
        if one.is_persistent is False:
            yield f"The server of the source {one.source!r} ({one.place}) has persistence disabled."
