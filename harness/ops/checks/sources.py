"""Checks of sources: Redis streams, Pub/Sub subscriptions, queues on other brokers and brokers' dead-letter queues."""

import os
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from importlib import import_module
from typing import Any

from kombu.exceptions import ChannelError
from redis.exceptions import RedisError

from harness.brokers.messages import is_redis_url
from harness.core.text import masked, summarize_error
from harness.features.sources import queues, redis_streams
from harness.features.sources.dead_letter_queues import DeadLetterQueue
from harness.features.sources.pubsub import PubSub
from harness.features.sources.queues import OtherBroker
from harness.features.sources.redis_streams import GONE_AFTER, RedisStream
from harness.ops.checks.facts import Facts, PubSubFacts, SourceQueueFacts, StreamFacts
from harness.ops.checks.finding import Diagnosis, Observation, Severity, check
from harness.runtime import Runtime

_ABOUT_STREAM = "`harness.source(…, RedisStream(…))`"
#: The suffix of Google's service account, which forwards dead-lettered messages.
AGENT = "@gcp-sa-pubsub.iam.gserviceaccount.com"
#: Seconds to wait for each response of Google's APIs.
TIMEOUT = 5.0
RESOURCE_MANAGER = "https://cloudresourcemanager.googleapis.com"
#: Predefined roles that include both publishing and subscribing.
_BROAD_ROLES = ("roles/pubsub.editor", "roles/pubsub.admin", "roles/editor", "roles/owner")
_ABOUT_PUBSUB = "`harness.source(…, PubSub(…))`"
_DAY = 86_400
#: Seconds to wait for a connection to another broker.
CONNECT_TIMEOUT = 5
_ABOUT_QUEUE = "`harness.source(…, url=…)`, `DeadLetterQueue(…)`"


# -- Redis streams -----------------------------------------------------------------------------------------------------


def read_streams(harness: Runtime) -> tuple[StreamFacts, ...]:
    """Read the stream and consumer group of every Redis stream source."""
    found = ((source.name, source.get_origin(RedisStream)) for source in harness.sources.values())
    return tuple(_read_stream(name, origin) for name, origin in found if origin is not None)


def _read_stream(source: str, origin: RedisStream) -> StreamFacts:
    try:
        with closing(redis_streams.connect(origin.url)) as client:
            found = _is_persistent(client)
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


def _is_persistent(client: Any) -> bool | None:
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
    _ABOUT_STREAM,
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
    _ABOUT_STREAM,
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
    _ABOUT_STREAM,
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
    _ABOUT_STREAM,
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


# -- Pub/Sub -----------------------------------------------------------------------------------------------------------


def read_subscriptions(harness: Runtime) -> tuple[PubSubFacts, ...]:
    """Read the subscription of every Pub/Sub source."""
    found = ((source.name, source.get_origin(PubSub)) for source in harness.sources.values())
    return tuple(_read_subscription(name, origin) for name, origin in found if origin is not None)


def _read_subscription(source: str, origin: PubSub) -> PubSubFacts:
    name = origin.subscription
    try:
        from google.cloud import pubsub_v1  # optional dependency

        with pubsub_v1.SubscriberClient() as client:
            found = client.get_subscription(subscription=name, retry=None, timeout=TIMEOUT)
            topic = str(found.dead_letter_policy.dead_letter_topic)
            granted: dict[str, bool | None] = {}
            if topic:
                publisher = pubsub_v1.PublisherClient()
                agent = _find_agent(name.split("/")[1])
                for role, where, reads in (("publisher", topic, publisher), ("subscriber", name, client)):
                    right = f"roles/pubsub.{role}"
                    granted[f"{right} on {where}"] = _is_granted(reads, where, right, agent)
        return PubSubFacts(
            source,
            name,
            has_retry_policy="retry_policy" in found,
            ack_deadline=int(found.ack_deadline_seconds),
            retention=float(found.message_retention_duration.total_seconds()),
            no_rights=tuple(right for right, answer in granted.items() if answer is False),
            unverified_rights=tuple(right for right, answer in granted.items() if answer is None),
        )
    except Exception as error:  # Google's libraries share no base exception
        return PubSubFacts(source, name, problem=summarize_error(error, 200))


def _find_agent(project: str) -> str | None:
    """Return the IAM member that forwards a project's dead letters, or None if the project's number is unknown."""
    if project.isdigit():
        return f"serviceAccount:service-{project}{AGENT}"
    with suppress(Exception), _google_session() as session:  # usually the caller lacks resourcemanager.projects.get
        response = session.get(f"{RESOURCE_MANAGER}/v1/projects/{project}", timeout=TIMEOUT)
        response.raise_for_status()
        return f"serviceAccount:service-{response.json()['projectNumber']}{AGENT}"
    return None


def _is_granted(client: Any, resource: str, role: str, agent: str | None) -> bool | None:
    """Return whether `agent` has `role` on the resource or its project, or None if that is unknown.

    If the agent is unknown, a grant to any project's agent may be the right one.
    """

    def is_agent(member: str) -> bool:
        return member == agent if agent else member.endswith(AGENT)

    answer: bool | None = False
    for read_bindings in (partial(_resource_bindings, client), _project_bindings):
        try:
            roles = {name for name, members in read_bindings(resource) if any(map(is_agent, members))}
        except Exception:  # usually the caller lacks getIamPolicy
            answer = None
            continue
        if roles & {role, *_BROAD_ROLES}:
            return True if agent else None
        if any(not name.startswith("roles/") for name in roles):  # a custom role may include it
            answer = None
    return answer


def _resource_bindings(client: Any, resource: str) -> list[tuple[str, list[str]]]:
    policy = client.get_iam_policy(request={"resource": resource}, retry=None, timeout=TIMEOUT)
    return [(binding.role, binding.members) for binding in policy.bindings]


def _project_bindings(resource: str) -> list[tuple[str, list[str]]]:
    if (session := _google_session()) is None:
        return []
    with session:
        url = f"{RESOURCE_MANAGER}/v1/projects/{resource.split('/')[1]}:getIamPolicy"
        response = session.post(url, json={}, timeout=TIMEOUT)
    response.raise_for_status()
    return [(binding["role"], binding.get("members", [])) for binding in response.json().get("bindings", [])]


def _google_session() -> Any:
    """Return an HTTP session with the default credentials, or None under the emulator, which has no projects."""
    if os.environ.get("PUBSUB_EMULATOR_HOST"):
        return None
    credentials, _ = import_module("google.auth").default(scopes=["https://www.googleapis.com/auth/cloud-platform"])
    return import_module("google.auth.transport.requests").AuthorizedSession(credentials)


@check(
    _ABOUT_PUBSUB,
    Diagnosis(
        Severity.warning,
        means="Nacked messages are redelivered immediately, which is a hot loop during a PostgreSQL outage.",
        do="Give the subscription a retry policy with exponential backoff.",
    ),
    Diagnosis(
        Severity.unknown,
        means="The subscription's settings could not be checked.",
        do="Check its name, the credentials and their permissions.",
    ),
    part="pubsub",
)
def pubsub_retry_policy(facts: Facts) -> Iterator[Observation]:
    for one in facts.pubsub:
        if one.problem:
            yield pubsub_retry_policy.diagnoses[1], f"{one.subscription} cannot be read: {one.problem}."
        elif not one.has_retry_policy:
            yield f"{one.subscription} has no retry policy."


@check(
    _ABOUT_PUBSUB,
    Diagnosis(
        Severity.broken,
        means="Google cannot dead-letter messages, so it redelivers them until they expire.",
        do=f"Give the account service-PROJECT_NUMBER{AGENT} these roles.",
    ),
    Diagnosis(
        Severity.unknown,
        means="The roles may come from a custom role, or these credentials cannot read the project's number or policy.",
        do="Check the project's IAM policy, or run the check with resourcemanager.projects.get and getIamPolicy.",
    ),
    part="pubsub",
)
def pubsub_dead_letter_rights(facts: Facts) -> Iterator[Observation]:
    for one in facts.pubsub:
        if one.no_rights:
            lacks = " and ".join(one.no_rights)
            yield f"{one.subscription} has a dead-letter topic, but Google's account lacks {lacks}."
        elif one.unverified_rights:
            yield pubsub_dead_letter_rights.diagnoses[1], f"Could not verify {' and '.join(one.unverified_rights)}."


@check(
    _ABOUT_PUBSUB,
    Diagnosis(
        Severity.warning,
        means="Messages are redelivered while in progress, or expire during a long outage.",
        do="Set an acknowledgement deadline of 10 to 600 s, and a retention of 1 to 31 days.",
    ),
    part="pubsub",
)
def pubsub_times(facts: Facts) -> Iterator[Observation]:
    for one in facts.pubsub:
        if one.problem:
            continue
        if not 10 <= one.ack_deadline <= 600:
            yield f"{one.subscription} has an acknowledgement deadline of {one.ack_deadline} s."
        if not _DAY <= one.retention <= 31 * _DAY:
            yield f"{one.subscription} keeps messages for {one.retention / _DAY:g} days."


# -- queues ------------------------------------------------------------------------------------------------------------


def read_queues(harness: Runtime) -> Iterator[SourceQueueFacts]:
    """Read the state of every dead-letter queue, and of every source queue on another broker."""
    for source in harness.sources.values():
        match source.origin:
            case OtherBroker(queue=queue, url=url, declare=declare):
                yield _read_queue(harness, source, queue.name, url, declares=declare)
            case DeadLetterQueue(holder=str(name), url=url):
                yield _read_queue(harness, source, name, url, declares=False)


def _read_queue(harness: Runtime, source: Any, queue: str, url: str | None, *, declares: bool) -> SourceQueueFacts:
    name = source.name
    place = str(source.origin)
    try:
        with queues.connect(harness, url, connect_timeout=CONNECT_TIMEOUT) as connection:
            connection.ensure_connection(max_retries=1, interval_start=0, timeout=CONNECT_TIMEOUT)
            channel = connection.default_channel
            if is_redis_url(url or connection.as_uri()):
                # Redis does not distinguish an empty list from a missing one.
                return SourceQueueFacts(
                    name, place, is_persistent=_is_persistent(channel.client) if url is not None else None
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
    _ABOUT_QUEUE,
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
    _ABOUT_QUEUE,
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
