"""The inputs of the checks. They are read up front, so that checks perform no I/O."""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from celery import Celery
from celery.utils.sysinfo import cpu_budget, is_auto_concurrency
from kombu import Connection

from harness.canvas.builtins import BUILTIN_JOBS
from harness.features.once.databases import Visit
from harness.ops.alerts.unserved import Unserved
from harness.ops.checks.server import ServerFacts
from harness.runtime import JobBase, Runtime
from harness.settings import Settings

#: Maps Celery's pool aliases to their module names.
_POOLS = {"processes": "prefork", "threads": "thread", "celery.concurrency.prefork:TaskPool": "prefork"}


@dataclass(frozen=True, slots=True)
class Options:
    """Overrides from a worker's command line. None means not set."""

    pool: str | None = None
    concurrency: int | None = None
    time_limit: float | None = None
    soft_time_limit: float | None = None
    prefetch_multiplier: int | None = None
    queues: frozenset[str] | None = None


@dataclass(frozen=True, slots=True)
class QueueFacts:
    """A queue's properties, from the configuration or from the server.

    `arguments` uses declaration names such as `x-message-ttl`, and includes the values set by `policy`.
    """

    name: str
    arguments: Mapping[str, Any] = field(default_factory=dict)
    durable: bool = True
    exclusive: bool = False
    auto_delete: bool = False
    no_ack: bool = False
    transient: bool = False
    policy: str = ""

    @property
    def type(self) -> str:
        return str(self.arguments.get("x-queue-type", "classic"))

    @property
    def dead_letter_exchange(self) -> str | None:
        """The exchange that receives dropped messages, or None. The default exchange is ''."""
        found = self.arguments.get("x-dead-letter-exchange")
        return None if found is None else str(found)

    def __str__(self) -> str:
        return f"queue {self.name!r}" + (f" (policy {self.policy!r})" if self.policy else "")


def is_transient(delivery_mode: Any) -> bool:
    """Return whether an AMQP or kombu delivery mode keeps messages in memory only."""
    return str(delivery_mode) in ("1", "transient")


def configured(app: Celery) -> list[QueueFacts]:
    """Return the queues that a worker of the app consumes, as they are configured."""
    return [_facts(queue) for _, queue in sorted(app.amqp.queues.consume_from.items())]


def _facts(queue: Any) -> QueueFacts:
    arguments = dict(queue.queue_arguments or {})
    # kombu accepts these as keywords, with times in seconds instead of AMQP's milliseconds.
    for name, value, scale in (
        ("x-message-ttl", queue.message_ttl, 1000),
        ("x-expires", queue.expires, 1000),
        ("x-max-length", queue.max_length, 1),
        ("x-max-length-bytes", queue.max_length_bytes, 1),
    ):
        if value is not None:
            arguments[name] = int(value * scale)
    return QueueFacts(
        name=queue.name,
        arguments=arguments,
        durable=bool(queue.durable),
        exclusive=bool(queue.exclusive),
        auto_delete=bool(queue.auto_delete),
        no_ack=bool(queue.no_ack),
        transient=bool(queue.exchange) and is_transient(queue.exchange.delivery_mode),
    )


@dataclass(frozen=True, slots=True)
class UnconsumedQueue:
    """A non-empty queue without a consumer. `task` is the oldest message's task, or '' if unknown."""

    queue: str
    messages: int
    task: str = ""


@dataclass(frozen=True, slots=True)
class RabbitMQ:
    """The state of a RabbitMQ broker.

    Attributes:
        queues: The queues that were read from the management API.
        missing: The names of queues that have not been declared yet.
        api_problem: The error that prevented reading the remaining queues.
    """

    version: tuple[int, ...]
    queues: Mapping[str, QueueFacts]
    missing: tuple[str, ...] = ()
    api_problem: str = ""
    unread: tuple[UnconsumedQueue, ...] = ()

    @property
    def version_text(self) -> str:
        return ".".join(map(str, self.version)) or "unknown"


@dataclass(frozen=True, slots=True)
class Redis:
    """The state of a Redis broker. None means unreadable.

    Attributes:
        maxmemory: Bytes, or 0 for no limit.
        saves: Whether snapshots are enabled.
        no_rights: The first permission error that a worker would get, if any.
        tracking_error: Why client tracking is unavailable, if it is.
        heartbeat_error: Why heartbeats are unavailable, if they are.
    """

    policy: str | None = None
    maxmemory: int | None = None
    append_only: bool | None = None
    append_fsync: str | None = None
    saves: bool | None = None
    problem: str = ""
    no_rights: str = ""
    tracking_error: str = ""
    heartbeat_error: str = ""
    cross_slot: bool = False
    unread: tuple[UnconsumedQueue, ...] = ()


@dataclass(frozen=True, slots=True)
class StreamFacts:
    """The state of a source's Redis stream and consumer group.

    Attributes:
        abandoned: Entries pending for long-idle consumers.
        lost: Entries removed before the group read them.
        is_persistent: Whether the server persists its data, or None if unknown.
        problem: The error that prevented reading.
    """

    source: str
    place: str
    is_persistent: bool | None = None
    has_group: bool = False
    abandoned: int = 0
    lost: int = 0
    problem: str = ""


@dataclass(frozen=True, slots=True)
class SourceQueueFacts:
    """The state of a source's queue on another broker, or of a broker's dead-letter queue. None means unknown."""

    source: str
    place: str
    exists: bool | None = None
    is_persistent: bool | None = None
    problem: str = ""


@dataclass(frozen=True, slots=True)
class PubSubFacts:
    """The state of a source's Pub/Sub subscription, with times in seconds.

    `no_rights` lists the roles that Google's service account lacks for dead-lettering.
    """

    source: str
    subscription: str
    has_retry_policy: bool = False
    ack_deadline: int = 0
    retention: float = 0.0
    no_rights: tuple[str, ...] = ()
    unverified_rights: tuple[str, ...] = ()
    """Roles that may be granted in an IAM policy that could not be read."""
    problem: str = ""


@dataclass(frozen=True, slots=True)
class JobRole:
    """The role that jobs run as and the privileges that it lacks, or the `problem` that kept them from being read."""

    name: str = ""
    missing: Sequence[str] = ()
    problem: str = ""


@dataclass
class Facts:
    """All inputs of the checks. A server's field is None if it is unused, unreachable or was not queried."""

    harness: Runtime
    settings: Settings
    options: Options = field(default_factory=Options)
    database: ServerFacts | None = None
    database_problem: str = ""
    job_role: JobRole | None = None
    #: Why the server is not one that the harness supports.
    unsupported: str = ""
    once_databases: tuple[Visit[ServerFacts], ...] = ()
    redis: Redis | None = None
    rabbitmq: RabbitMQ | None = None
    #: On SQS, the visibility timeout in seconds of each queue that exists.
    visibility_timeouts: Mapping[str, float] = field(default_factory=dict)
    broker_problem: str = ""
    unserved: tuple[Unserved, ...] = ()
    #: On `harness://`, the service's queues that have due rows and no worker, however recently.
    unread: tuple[Unserved, ...] = ()
    streams: tuple[StreamFacts, ...] = ()
    pubsub: tuple[PubSubFacts, ...] = ()
    source_queues: tuple[SourceQueueFacts, ...] = ()

    @property
    def server(self) -> ServerFacts:
        """The state of PostgreSQL. Checks with `part="database"` run only if it could be read."""
        assert self.database is not None
        return self.database

    @property
    def conf(self) -> Any:
        return self.harness.app.conf

    @property
    def pool(self) -> str:
        name = str(self.options.pool or self.conf.worker_pool or "prefork")
        return _POOLS.get(name, name)

    @property
    def concurrency(self) -> int:
        given = self.options.concurrency or self.conf.worker_concurrency
        if is_auto_concurrency(given):
            return int(cpu_budget(use_cgroup_quota=self.pool == "prefork").count)
        with suppress(TypeError, ValueError):  # Celery then uses its default too
            if count := int(given):
                return count
        return os.cpu_count() or 1

    @property
    def prefetch(self) -> int:
        given = self.options.prefetch_multiplier
        return int(self.conf.worker_prefetch_multiplier if given is None else given)

    def jobs(self) -> list[JobBase]:
        """Every job of the project, sorted by name."""
        return [task for task in self.harness.tasks() if task.name not in BUILTIN_JOBS]

    def hard_limit(self, task: JobBase) -> float | None:
        """Return the job's hard time limit in seconds, if any. A message may override it."""
        return task.time_limit or self.options.time_limit or self.conf.task_time_limit or None

    def soft_limit(self, task: JobBase) -> float | None:
        """Return the job's soft time limit in seconds, if any."""
        return task.soft_time_limit or self.options.soft_time_limit or self.conf.task_soft_time_limit or None

    def hard_limits(self) -> dict[str, float]:
        """Map job names to their hard time limits, in seconds."""
        return {task.name: limit for task in self.jobs() if (limit := self.hard_limit(task)) is not None}

    @property
    def broker(self) -> Connection:
        """An unopened connection to the broker that workers consume from."""
        return self.harness.app.connection_for_read()

    @cached_property
    def transport(self) -> str:
        """kombu's driver type, such as amqp or redis, or 'unknown'."""
        try:
            return str(self.broker.transport.driver_type)
        except Exception:  # an invalid URL or a missing library, which the check `broker` reports
            return "unknown"

    @cached_property
    def transport_options(self) -> Mapping[str, Any]:
        return dict(self.broker.transport_options or {})

    def find_consumed(self) -> tuple[str, frozenset[str]]:
        """Return the subject and verb for a sentence about consumed queues, and their names. Only workers know `-Q`."""
        if self.options.queues is not None:
            return "this worker consumes", self.options.queues
        if self.database is not None and self.database.consumed is not None:
            return "a running worker consumes", self.database.consumed
        return "a worker without -Q consumes", frozenset(self.harness.app.amqp.queues.consume_from)

    def queues(self) -> list[QueueFacts]:
        """The queues that workers consume, as read from the server or else as configured."""
        seen = self.rabbitmq.queues if self.rabbitmq else {}
        return [seen.get(queue.name, queue) for queue in configured(self.harness.app)]
