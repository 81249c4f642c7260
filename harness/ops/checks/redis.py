"""Checks of a Redis broker's durability and permissions."""

import contextlib
import json
from collections.abc import Iterable, Iterator, Mapping
from time import monotonic
from typing import Any

from celery import Celery
from kombu import Connection
from kombu.exceptions import OperationalError
from redis.exceptions import RedisError, ResponseError

from harness.brokers.redis import is_cluster_error
from harness.brokers.redis_heartbeats import get_timeout, probe
from harness.ops.checks.facts import Facts, Redis, UnconsumedQueue
from harness.ops.checks.finding import NOTE, Diagnosis, Observation, Severity, check
from harness.ops.checks.timeouts import get_redelivery_timeout, suggest_visibility_timeout
from harness.runtime import is_job

#: Seconds allowed for scanning keys, and for workers to reply.
SCAN_TIMEOUT = 3.0
REPLY_TIMEOUT = 1.0


def read(connection: Connection, app: Celery) -> Redis:
    """Read the broker's state over an open connection, using INFO and, if permitted, CONFIG."""
    client = connection.default_channel.client
    info, problem = _query(client, "INFO")
    config: dict[str, Any] = {}
    for name in ("maxmemory", "maxmemory-policy", "appendonly", "appendfsync", "save"):
        reply, failure = _query(client, "CONFIG", name)
        problem = problem or failure
        config |= reply
    maxmemory = info.get("maxmemory", config.get("maxmemory"))
    aof = info.get("aof_enabled")
    append_only = bool(int(aof)) if aof is not None else _is_on(config.get("appendonly"))
    return Redis(
        policy=info.get("maxmemory_policy", config.get("maxmemory-policy")),
        maxmemory=None if maxmemory is None else int(maxmemory),
        append_only=append_only,
        append_fsync=config.get("appendfsync"),
        saves=bool(config["save"]) if "save" in config else None,
        problem=problem,
        cross_slot=_spans_slots(connection.default_channel, app),
        no_rights=_probe_permissions(connection, app),
        tracking_error=_error(client, "CLIENT", "TRACKING", "OFF")[:120],
        heartbeat_error=probe(connection.default_channel)[:200],
        unread=_unread(connection, app),
    )


def _unread(connection: Connection, app: Celery) -> tuple[UnconsumedQueue, ...]:
    """Find queues with this app's jobs and no worker. Empty if scanning is not permitted."""
    found: dict[str, UnconsumedQueue] = {}
    read = set(app.amqp.queues.consume_from)
    with contextlib.suppress(RedisError, OperationalError):
        for key, size, task in _lists(connection.default_channel):
            if is_job(app.tasks.get(task)):
                queue = key.partition(connection.default_channel.sep)[0]  # strip the priority suffix
                found[queue] = UnconsumedQueue(queue, size + (found[queue].messages if queue in found else 0), task)
        if found:
            # Ask the workers, since -Q overrides the configuration. Fall back to that if none replies.
            replies = app.control.inspect(timeout=REPLY_TIMEOUT).active_queues() or {}
            read = {queue["name"] for queues in replies.values() for queue in queues} or read
    return tuple(found[queue] for queue in sorted(found.keys() - read))


def _lists(channel: Any) -> Iterator[tuple[str, int, str]]:
    """Yield each list's name, length and oldest task. Stop after `SCAN_TIMEOUT` seconds."""
    client = channel.client
    prefix = channel.global_keyprefix
    end = monotonic() + SCAN_TIMEOUT
    cursor = None
    while cursor != 0 and monotonic() < end:
        cursor, keys = client.scan(cursor or 0, count=1000, _type="list")
        for name in map(_text, keys):
            if name.startswith(prefix):
                with contextlib.suppress(RedisError, ValueError, TypeError, KeyError, AttributeError):  # not a queue
                    oldest = json.loads(client.lindex(name, -1))
                    yield name.removeprefix(prefix), client.llen(name.removeprefix(prefix)), oldest["headers"]["task"]


def _spans_slots(channel: Any, app: Celery) -> bool:
    """Try the keys of a fetch in one script. Unlike INFO, this also detects a cluster behind a proxy."""
    keys = [f"{channel.global_keyprefix}{key}" for key in _keys(channel, app)]
    try:
        channel.client.execute_command("EVAL", "return 1", len(keys), *keys)
    except ResponseError as error:
        return is_cluster_error(error)
    return False


def _error(client: Any, *command: Any) -> str:
    """Run a command and return the server's error, or '' on success."""
    try:
        client.execute_command(*command)
        return ""
    except ResponseError as error:
        return str(error)


def _is_on(value: str | None) -> bool | None:
    return None if value is None else value == "yes"


def _query(client: Any, command: str, *words: str) -> tuple[Mapping[str, Any], str]:
    """Return a command's result, or an empty result and the error."""
    try:
        reply = client.info() if command == "INFO" else client.config_get(*words)
        return {_text(key): _text(value) for key, value in reply.items()}, ""
    except RedisError as error:
        return {}, f"{command} failed ({str(error)[:80]})"


def _text(value: Any) -> Any:
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else value


#: Tries each delete before the matching write, so nothing is left behind. KEYS: list, hash, sorted set, set, string.
_PROBE = """
local tries = {
  {'RPOP', 1}, {'RPUSH', 1, 'x'}, {'RPOP', 1}, {'LPUSH', 1, 'x'}, {'RPOP', 1}, {'LLEN', 1},
  {'HDEL', 2, 'x'}, {'HSET', 2, 'x', 'x'}, {'HGET', 2, 'x'}, {'HEXISTS', 2, 'x'}, {'HDEL', 2, 'x'}, {'EXISTS', 2},
  {'ZREM', 3, 'x'}, {'ZADD', 3, 1, 'x'}, {'ZRANGE', 3, 0, 1}, {'ZREM', 3, 'x'},
  {'SREM', 4, 'x'}, {'SADD', 4, 'x'}, {'SMEMBERS', 4}, {'SREM', 4, 'x'},
  {'DEL', 5}, {'SET', 5, 'x', 'NX', 'PX', 1000}, {'GET', 5}, {'DEL', 5}
}
local now = redis.pcall('TIME')
if now.err then return now end
for _, one in ipairs(tries) do
  local reply = redis.pcall(one[1], KEYS[one[2]], unpack(one, 3))
  if type(reply) == 'table' and reply.err then return reply end
end
return redis.status_reply('OK')
"""


def _probe_permissions(connection: Connection, app: Celery) -> str:
    """Try each command that workers use, on scratch keys. Return the first error, or ''."""
    channel = connection.default_channel
    client = channel.client
    prefix = channel.global_keyprefix
    scratch = [f"{prefix}{channel.unacked_key}_try:{number}" for number in range(5)]
    own = [f"{prefix}{key}" for key in _keys(channel, app)]
    return (
        _get_permission_error(client, "EVAL", "return 1", 0)
        or _get_permission_error(client, "EVAL", "return 1", len(own), *own, names=own)
        or _get_permission_error(client, "EVAL", _PROBE, 5, *scratch, only_commands=True)
        or _get_permission_error(client, "PUBLISH", f"{channel.keyprefix_fanout.format(db=0)}harness-try", "")
    )


def _keys(channel: Any, app: Celery) -> Iterable[str]:
    yield from (channel.unacked_key, channel.unacked_index_key, channel.unacked_mutex_key)
    control = "celery@host.celery.pidbox"  # a worker's remote control queue
    for name in (control, *app.amqp.queues.consume_from):
        for step in channel.priority_steps:
            yield channel._q_for_pri(name, step)
    for queue in app.amqp.queues.consume_from.values():
        if queue.exchange is not None and queue.exchange.name:
            yield channel.keyprefix_queue % queue.exchange.name


def _get_permission_error(client: Any, *command: Any, names: Iterable[str] = (), only_commands: bool = False) -> str:
    message = _error(client, *command)
    if not any(word in message.lower() for word in ("permission", "acl failure", "unknown command")):
        return ""
    if only_commands and " key" in message:
        return ""  # workers do not need the scratch keys
    return f"{message[:200]}; it needs {', '.join(map(repr, names))}" if names else message[:200]


def _server(facts: Facts) -> Redis:
    assert facts.redis is not None  # these checks run only if Redis could be read
    return facts.redis


@check(
    "Redis' `maxmemory-policy`, `maxmemory`",
    Diagnosis(
        Severity.broken,
        means="When its memory is full, the broker silently evicts queues and their jobs.",
        do="CONFIG SET maxmemory-policy noeviction, and set it in redis.conf too.",
    ),
    POLICY := Diagnosis(
        Severity.unknown,
        means="Any policy other than noeviction can delete jobs when memory is full.",
        do="Ask the provider whether it is noeviction.",
    ),
    part="redis",
)
def redis_eviction(facts: Facts) -> Iterator[Observation]:
    server = _server(facts)
    if server.policy is None:
        yield POLICY, f"maxmemory-policy cannot be read: {server.problem or 'the server does not report it'}."
    elif server.policy.startswith("allkeys-"):
        if server.maxmemory:
            yield f"maxmemory-policy is {server.policy}; maxmemory is {server.maxmemory} bytes."
        else:
            yield NOTE, f"maxmemory-policy is {server.policy}; there is no maxmemory yet."


@check(
    "Redis' `appendonly`, `save`",
    Diagnosis(
        Severity.broken,
        means="A broker restart loses every message.",
        do="CONFIG SET appendonly yes, and set it in redis.conf too.",
    ),
    FILES := Diagnosis(
        Severity.unknown,
        means="If both are off, a restart of the broker loses every message.",
        do="Ask the provider whether one of them is on.",
    ),
    part="redis",
)
def redis_persistence(facts: Facts) -> Iterator[Observation]:
    server = _server(facts)
    if server.append_only is None or (not server.append_only and server.saves is None):
        yield FILES, f"appendonly and save cannot be read: {server.problem or 'the server does not report them'}."
    elif not server.append_only and not server.saves:
        yield "appendonly is off, and no snapshots are taken (save)."


@check(
    "Redis' `appendonly`, `appendfsync`",
    Diagnosis(
        Severity.warning,
        means="A server crash loses the messages received since the last snapshot or disk sync.",
        do="CONFIG SET appendonly yes, with appendfsync everysec (a second may be lost) or always.",
    ),
    part="redis",
)
def redis_append_only(facts: Facts) -> Iterator[Observation]:
    server = _server(facts)
    if server.append_only is False and server.saves:
        yield "appendonly is off: only snapshots are taken."
    elif server.append_only and server.append_fsync == "no":
        yield "appendonly is on, but appendfsync is no."


@check(
    "the ACL of the Redis user in `broker_url`; `CLIENT TRACKING`",
    Diagnosis(
        Severity.broken,
        means="Workers cannot consume, and reconnect indefinitely.",
        do="ACL SETUSER <the workers' user> ~* &* +@all -@admin -@dangerous +info.",
    ),
    part="redis",
)
def redis_rights(facts: Facts) -> Iterator[Observation]:
    server = _server(facts)
    if server.no_rights:
        yield f"{server.no_rights}."
    if server.tracking_error:
        yield NOTE, f"Client tracking is unavailable ({server.tracking_error}), so workers poll ten times a second."


@check(
    "`broker_transport_options['heartbeat_timeout']`, the ACL for the key `unacked_heartbeats`",
    Diagnosis(
        Severity.warning,
        means="A killed worker's jobs are not redelivered until the visibility timeout expires.",
        do="Remove the option, or grant access to the key. Otherwise set "
        "broker_transport_options['visibility_timeout'] just above the longest hard time limit.",
    ),
    part="redis",
)
def redis_heartbeats(facts: Facts) -> Iterator[Observation]:
    why = _server(facts).heartbeat_error
    if not get_timeout(facts.transport_options):
        why = "heartbeat_timeout is 0"
    if why:
        now = get_redelivery_timeout(facts)
        enough = suggest_visibility_timeout(facts)
        better = f"; {enough:g} s are enough for these jobs" if enough and enough < now else ""
        yield f"{why}. The visibility timeout is {now:g} s{better}."


@check(
    "`queue=` and `task_routes` where jobs are sent; `task_queues`, `-Q` of the workers (Redis)",
    Diagnosis(
        Severity.warning,
        means="These jobs will never run. Celery creates a queue for any name, including a misspelt one.",
        do="Correct the sender's queue name, and drain the queue with a worker's -Q.",
    ),
    part="redis",
)
def unread_lists(facts: Facts) -> Iterator[Observation]:
    for one in _server(facts).unread:
        yield f"No worker reads the queue {one.queue!r}. Messages in it: {one.messages}, the oldest for {one.task}."


@check(
    "Redis' cluster mode",
    Diagnosis(
        Severity.broken,
        means="kombu does not support Redis Cluster. Workers exit when they try to fetch a message.",
        do="Use a server with cluster mode disabled, with Sentinel for failover.",
    ),
    part="redis",
)
def redis_cluster(facts: Facts) -> Iterator[Observation]:
    if _server(facts).cross_slot:
        yield "The broker is a Redis Cluster."
