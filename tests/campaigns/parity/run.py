"""Run the probes with each profile of settings, on Redis and on `harness://`, and compare."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

from celery.bin.worker import worker

from tests.campaigns.parity import probes
from tests.campaigns.parity.names import expand
from tests.campaigns.parity.stack import Stack


@dataclass(frozen=True)
class Profile:
    """Settings and worker options, and the probes that run with them. `own` settings apply only to `harness://`."""

    probes: list
    settings: dict = field(default_factory=dict)
    options: list[str] = field(default_factory=list)
    own: dict = field(default_factory=dict)
    also: frozenset[str] = frozenset()

    @property
    def names(self) -> frozenset[str]:
        flags = {flag: each.name for each in worker.params for flag in each.opts}
        return self.also.union(
            expand(setting=" ".join(self.settings | self.own)),
            expand(redis=" ".join(self.settings.get("broker_transport_options", ()))),
            expand(worker=" ".join(flags[each] for each in self.options if each in flags)),
            *(probes.PROBES.get(each, ()) for each in self.probes),
        )


_BASIC = [probes.simple_task, probes.routes, probes.events]
PROFILES = {
    "defaults": Profile([*probes.PROBES, *probes.PROMISES]),
    "names": Profile(
        [*_BASIC, probes.direct_queue_and_priority, probes.consumers],
        {
            "control_exchange": "commands",
            "control_queue_durable": True,
            "control_queue_exclusive": False,
            "control_queue_expires": 600,
            "control_queue_ttl": 600,
            "event_exchange": "monitoring",
            "event_queue_durable": True,
            "event_queue_exclusive": False,
            "event_queue_expires": 600,
            "event_queue_prefix": "monitor",
            "event_queue_ttl": 600,
            "event_serializer": "yaml",
            "task_default_queue": "usual",
            "task_default_queue_type": "classic",
            "task_default_exchange": "tasks",
            "task_default_exchange_type": "topic",
            "task_default_routing_key": "task.usual",
            "task_default_delivery_mode": "transient",
            "task_default_priority": 1,
            "task_inherit_parent_priority": True,
            "task_queue_max_priority": 9,
            "task_create_missing_queues": True,
            "task_create_missing_queue_type": "classic",
            "task_create_missing_queue_exchange_type": "direct",
            "task_routes": {"unused.*": {"queue": "idle"}},
            "task_send_sent_event": True,
            "worker_direct": True,
            "broker_transport_options": {"priority_order": "lowest_first", "fanout_patterns": True},
        },
        ["--heartbeat-interval", "1"],
        also=expand(option="priority event_dispatcher"),
    ),
    "connections": Profile(
        [*_BASIC, probes.unroutable_message, probes.own_connections],
        {
            "broker_connection_retry_on_startup": True,
            "broker_connection_timeout": 60,
            "broker_heartbeat": 60,
            "broker_heartbeat_checkrate": 3,
            "broker_pool_limit": 3,
            "broker_pool_acquire_timeout": 60,
            "broker_native_delayed_delivery_queue_type": "classic",
            "worker_detect_quorum_queues": False,
            "task_publish_retry": False,
            "task_publish_retry_policy": {"max_retries": 1},
            "task_serializer": "pickle",
            "task_compression": "zlib",
            "broker_transport_options": {"deadletter_queue": "spare", "body_encoding": "base64"},
        },
        ["--pool", "threads"],
        own={"broker_url": ["harness://"]},
    ),
    "acknowledgements": Profile(
        [probes.lost_process, probes.prefetch, probes.expiry_and_requeue],
        {
            "task_acks_late": True,
            "task_acks_on_failure": True,
            "task_acks_on_timeout": True,
            "task_acks_on_failure_or_timeout": True,
            "task_reject_on_worker_lost": True,
            "task_retry_on_worker_lost": False,
            "worker_deduplicate_successful_tasks": True,
            "worker_soft_shutdown_timeout": 1,
            "worker_enable_soft_shutdown_on_idle": True,
            "worker_pool_restarts": True,
        },
        ["--prefetch-multiplier", "2", "--autoscale", "2,2", "--without-heartbeat"],
        own={"broker_url": None, "broker_transport": "harness"},
    ),
    "no prefetch": Profile(
        [probes.prefetch, probes.simple_task], {"worker_disable_prefetch": True}, also=expand(worker="disable_prefetch")
    ),
    "protocol 1 and beat": Profile(
        [probes.simple_task, probes.routes, probes.beat],
        {
            "task_protocol": 1,
            "beat_schedule": {"often": {"task": "look", "schedule": 1, "args": ["beat"]}},
            "beat_enable_remote_control": True,
        },
        ["--beat", "--schedule", "FOLDER/schedule"],
    ),
}


def compare(servers, name: str, folder: Path, patience: float = 90.0) -> Iterator[str]:
    """Run a profile, and describe each probe that differs, or that does not even work on Redis."""
    profile = PROFILES[name]
    database = servers.databases().make()
    seen = {}
    try:
        for broker, own in ((servers.redis_url(), {}), ("harness://", profile.own)):
            settings = {"result_backend": servers.redis_url(), "accept_content": ["json", "pickle", "yaml"]}
            settings |= profile.settings | own
            place = folder / name / broker.partition(":")[0]
            with closing(Stack(broker, database, place, settings, profile.options, patience)) as stack:
                seen[place.name] = [_observe(stack, each) for each in profile.probes]
    finally:
        servers.databases().drop(database)
    for probe, on_redis, on_harness in zip(profile.probes, seen["redis"], seen["harness"], strict=True):
        if isinstance(on_redis, Exception) or on_redis != on_harness:
            yield f"{name}, {probe.__name__}: {_contrast(on_redis, on_harness)}"


def _observe(stack: Stack, probe):
    if probe in probes.PROMISES and not hasattr(stack.app, "harness"):
        return probes.PROMISES[probe]
    try:
        if not stack.worker.alive:
            stack.worker.start()
        return probe(stack)
    except Exception as error:
        return error


def _contrast(one, other, path: str = "") -> str:
    """Describe the first part in which two observations differ."""
    if type(one) is type(other) and isinstance(one, list | tuple | dict) and len(one) == len(other):
        for key in one if isinstance(one, dict) else range(len(one)):
            if (isinstance(other, dict) and key not in other) or one[key] == other[key]:
                continue
            return _contrast(one[key], other[key], f"{path}[{key!r}]")
    return f"{path} should be {one!r:.400}, and is {other!r:.400} on harness://".strip()
