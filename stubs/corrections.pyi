# What celery-types and django-stubs lack or get wrong. plugin.py merges each section into the stub of its module.
#
# A name replaces the stub's name or adds to it, and a class is merged member by member. A section can use the names of
# its stub. A method that the harness patches is declared as a `Callable`, because mypy rejects assigning to a method.

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, overload

from typing_extensions import ParamSpec, TypeVar

# module: amqp.basic_message

class Message:
    def _serialize_properties(self) -> bytes: ...
    def inbound_header(self, buf: bytes, offset: int = ...) -> int: ...

# module: amqp.channel

class Channel:
    events: dict[str, set[Callable[..., Any]]]
    def queue_declare(self, queue: str = ..., *args: Any, **kwargs: Any) -> Any: ...
    def _basic_publish(self, msg: Any, *args: Any, **kwargs: Any) -> Any: ...
    def _on_basic_ack(self, delivery_tag: int, multiple: bool) -> None: ...
    def _on_basic_nack(self, delivery_tag: int, multiple: bool) -> None: ...
    def _on_basic_return(self, reply_code: int, reply_text: str, exchange: str, key: str, message: Any) -> None: ...

# module: billiard.common

_should_have_exited: list[bool]

# module: billiard.context

def get_spawning_popen() -> Any: ...
def set_spawning_popen(popen: Any) -> None: ...

# module: billiard.einfo

class ExceptionInfo:
    exception: BaseException | None
    type: Any

class ExceptionWithTraceback(Exception):
    exc: BaseException

# module: billiard.pool

soft_timeout_sighandler: Callable[[int, Any], None]

# module: billiard.util

LOGGER_NAME: str

def get_pdeathsig() -> int: ...

# module: celery._state

_task_stack: Any

def _get_active_apps() -> set[Celery]: ...

# module: celery.app

@overload
def shared_task(fun: Callable[..., Any], /, **options: Any) -> Any: ...
@overload
def shared_task(**options: Any) -> Callable[[Callable[..., Any]], Any]: ...

# module: celery.app.amqp

class AMQP:
    Connection: Callable[..., Any]
    def _create_task_sender(self) -> Callable[..., Any]: ...

class Queues:
    def deselect(self, exclude: str | Sequence[str]) -> None: ...

# module: celery.app.base

USING_EXECV: str | None

class Celery:
    _finalize_mutex: Any
    autofinalize: bool
    _fixups: list[Any]
    _pending: Any
    _pool: Any
    _tasks: Any
    amqp_cls: Any
    configured: bool
    connection: Callable[..., kombu.Connection]
    finalized: bool
    producer_or_acquire: Callable[..., Any]
    send_task: Callable[..., Any]
    # The harness sets these two.
    harness_find_sink: Callable[[], Any]
    harness_tracks_tasks: Callable[[], bool]
    # Only a proxy, such as `current_app`, has this.
    def _get_current_object(self) -> Celery: ...
    # The stub's overloads reject options that are unpacked or are not Celery's.
    @overload
    def task(self, fun: Callable[..., Any], /, **options: Any) -> Any: ...
    @overload
    def task(self, **options: Any) -> Callable[[Callable[..., Any]], Any]: ...

# module: celery.app.control

class Control:
    mailbox: Any
    def broadcast(self, command: str, *args: Any, **kwargs: Any) -> Any: ...

class Inspect:
    def query_task(self, *ids: str) -> dict[str, dict[str, Any]] | None: ...

# module: celery.app.log

class Logging:
    def setup(self, loglevel: int | str | None = ..., logfile: str | None = ..., **options: Any) -> Any: ...

# module: celery.app.registry

class TaskRegistry:
    # Code that indexes the registry knows the task's class.
    def __getitem__(self, name: str) -> Any: ...
    def get(self, name: str | None, default: Any = ...) -> Task[Any, Any] | None: ...

# module: celery.app.routes

class Router:
    def route(
        self,
        options: dict[str, Any],
        name: str | None,
        args: Sequence[Any] = ...,
        kwargs: Mapping[str, Any] | None = ...,
        task_type: Any = ...,
    ) -> dict[str, Any]: ...

# module: celery.app.task

# `Task` cannot be subscripted at run time in every supported version of Celery.
_P = ParamSpec("_P", default=...)
_R_co = TypeVar("_R_co", covariant=True, default=Any)

class Context:
    args: Any
    id: Any
    kwargs: Any
    def __init__(self, *args: Mapping[str, Any], **kwargs: Any) -> None: ...
    def _get_custom_headers(self, *args: Any, **kwargs: Any) -> dict[str, Any] | None: ...

class Task:
    __header__: Any
    __name__: str
    _dump_pydantic_arguments: Any
    # Celery reads the app from the class too.
    app: Celery
    max_retries: Any
    request_stack: Any
    run: Callable[..., Any]
    soft_time_limit: float | None
    throws: Any
    time_limit: float | None
    # Not Celery's: the options to which `declare_options` gives a default. Declared here, they are checked in the
    # package, and an application may still annotate them as it likes. An application does not have these stubs, so
    # no class of ours may inherit from one that exists only here.
    can_replay: Any
    claim_margin: float
    consumer: str | None
    defer_commits: bool
    effects: str
    inject_into_call: bool
    max_age: float
    max_in_flight: int | None
    max_replays: int
    on_dead: str
    permanent: Any
    policy: Any
    remember: Any
    send_on_commit: bool | None
    together: int | None
    unknown: Any
    validate: Any
    def AsyncResult(self, task_id: Any, **kwargs: Any) -> celery.result.AsyncResult[_R_co]: ...
    def apply_async(
        self, args: Any = ..., kwargs: Any = ..., task_id: Any = ..., *more: Any, **options: Any
    ) -> celery.result.AsyncResult[_R_co]: ...
    def _get_exec_options(self) -> dict[str, Any]: ...
    def shadow_name(self, args: Sequence[Any], kwargs: Mapping[str, Any], options: dict[str, Any]) -> str | None: ...
    def signature(
        self, args: Sequence[Any] | None = ..., kwargs: Mapping[str, Any] | None = ..., **options: Any
    ) -> Signature[_R_co]: ...

# module: celery.app.trace

def build_tracer(name: str, task: Task[..., Any], *args: Any, **kwargs: Any) -> Callable[..., Any]: ...

class TraceInfo:
    def _log_error(self, task: Any, req: Any, einfo: Any) -> None: ...
    def handle_failure(self, task: Any, req: Any, **kwargs: Any) -> Any: ...
    def handle_retry(self, task: Any, req: Any, store_errors: bool = ..., **kwargs: Any) -> Any: ...

# module: celery.app.utils

class Settings:
    changes: dict[str, Any]

# module: celery.backends.base

class Backend:
    app: Any

# module: celery.backends.redis

class RedisBackend:
    _chord_zset: bool
    def _chord_publish_claim_expires(self, *args: Any) -> float: ...

# module: celery.bootsteps

class StartStopStep:
    terminate: Callable[..., Any]

# module: celery.canvas

uuid: Callable[[], str]
_chord = chord

class chain:
    def __init__(self, *tasks: Any, **options: Any) -> None: ...

class Signature:
    _app: Celery | None
    _type: Any
    delay: Callable[..., Any]
    kwargs: dict[str, Any]
    def __init__(self, task: Any = ..., args: Any = ..., kwargs: Any = ..., *more: Any, **options: Any) -> None: ...

@overload
def maybe_signature(d: Mapping[str, Any], app: Celery | None = ..., clone: bool = ...) -> Signature[Any]: ...
@overload
def maybe_signature(d: None, app: Celery | None = ..., clone: bool = ...) -> None: ...

# module: celery.exceptions

class Reject:
    requeue: bool

class Retry:
    excs: str | None
    def __init__(
        self, message: str | None = ..., exc: BaseException | None = ..., when: Any = ..., **kwargs: Any
    ) -> None: ...

# module: celery.local

_T = TypeVar("_T", default=Any)

class Proxy:
    def __getattr__(self, name: str) -> Any: ...

# module: celery.result

_R_co = TypeVar("_R_co", covariant=True, default=Any)

# module: celery.schedules

from datetime import timedelta, tzinfo

class BaseSchedule:
    nowfun: Callable[[], Any] | None
    tz: tzinfo

class crontab:
    day_of_month: set[int]
    day_of_week: set[int]
    hour: set[int]
    minute: set[int]
    month_of_year: set[int]

class schedule:
    run_every: timedelta

# module: celery.utils.dispatch.signal

class Signal:
    receivers: list[Any]
    def _live_receivers(self, sender: Any) -> list[Callable[..., Any]]: ...

# module: celery.utils.functional

_regen: Any

# module: celery.utils.serialization

def ensure_serializable(items: Sequence[Any], encoder: Callable[[Any], Any]) -> tuple[Any, ...]: ...

# module: celery.utils.sysinfo

def is_auto_concurrency(value: object) -> bool: ...
def cpu_budget(use_cgroup_quota: bool = ...) -> Any: ...

# module: celery.utils.threads

get_ident: Callable[[], Any]

# module: celery.utils.time

def maybe_iso8601(dt: str | datetime) -> datetime: ...

# module: celery.worker.consumer.consumer

from celery.worker.request import Request

class Consumer:
    _maximum_prefetch_restored: bool
    call_soon: Callable[..., Any]
    channel_errors: tuple[type[Exception], ...]
    connection: kombu.Connection
    connection_errors: tuple[type[Exception], ...]
    controller: Any
    disable_rate_limits: bool
    event_dispatcher: Any
    hub: Any
    loop: Callable[..., Any]
    on_task_request: Callable[[Request], Any]
    qos: Any
    steps: list[Any]
    strategies: dict[str, Callable[..., None]]
    task_buckets: dict[str, Any]
    task_consumer: Any
    def _flush_events(self) -> None: ...
    def _limit_task(self, request: Request, bucket: Any, tokens: int) -> None: ...
    def add_task_queue(self, queue: str, *args: Any, **options: Any) -> None: ...
    def call_soon_ack(self, p: Callable[..., Any], *args: Any, **kwargs: Any) -> Any: ...
    def cancel_all_unacked_requests(self) -> None: ...  # Celery 5.5
    def on_send_event_buffered(self) -> None: ...

# module: celery.worker.consumer.control

class Control:
    start: Callable[..., Any]

# module: celery.worker.request

import kombu

TERM_SIGNAME: str

class Request:
    _already_cancelled: bool
    _app: Celery
    _apply_result: Callable[[], Any] | None
    _payload: Any
    _request_dict: dict[str, Any]
    app: Celery
    delivery_info: dict[str, Any]
    message: kombu.Message
    name: str
    type: str
    # The harness sets this.
    was_held: bool
    worker_pid: Any
    def _announce_revoked(self, reason: str, terminated: bool, signum: Any, expired: bool) -> None: ...
    def _retry_worker_lost(self, *args: Any, **kwargs: Any) -> bool: ...
    def _success_was_stored(self) -> bool: ...
    def on_accepted(self, pid: int, time_accepted: float) -> None: ...
    def terminate(self, pool: BasePool, signal: int | str | None = ...) -> None: ...

# module: celery.worker.state

active_requests: set[Any]
reserved_requests: set[Any]
revoked_stamps: dict[str, Any]
should_stop: int | None
should_terminate: int | None

# module: celery.worker.strategy

def hybrid_to_proto2(message: Any, body: Any) -> tuple[Any, Any, bool, bool]: ...
def proto1_to_proto2(message: Any, body: Any) -> tuple[Any, Any, bool, bool]: ...

# module: django.contrib.admin.options

_ModelT = TypeVar("_ModelT", bound=Model, default=Any)

# module: django.db.backends.base.base

class BaseDatabaseWrapper:
    Database: Any
    def set_tenant(self, tenant: Any) -> None: ...  # django-tenants

# module: django.db.backends.base.creation

class BaseDatabaseCreation:
    def _get_test_db_name(self) -> str: ...

# module: django.db.models.manager

_T_co = TypeVar("_T_co", bound=Model, covariant=True, default=Any)

# module: django.forms.forms

class BaseForm:
    errors: Mapping[str, Sequence[str]]

# module: django.tasks.backends.base

class BaseTaskBackend:
    def enqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult: ...

# module: django.tasks.base

_P = ParamSpec("_P", default=...)
_R = TypeVar("_R", default=Any)

class TaskResult:
    _return_value: Any

# module: django.utils.json

def normalize_json(obj: Any) -> Any: ...

# module: kombu

VERSION: tuple[int, int, int, str, str]

# module: kombu.connection

class Connection:
    # The harness sets this.
    blocks_event_loop: bool
    channel_errors: tuple[type[Exception], ...]
    connection_errors: tuple[type[Exception], ...]
    declared_entities: set[Any]
    # A channel's attributes depend on its transport.
    default_channel: Any
    release: Callable[[], None]
    transport_options: dict[str, Any]
    def __eqhash__(self) -> Any: ...
    def _init_params(self, *args: Any, **kwargs: Any) -> None: ...
    def channel(self) -> Any: ...
    def ensure_connection(self, *args: Any, **kwargs: Any) -> Connection: ...
    def get_transport_cls(self) -> Any: ...

# module: kombu.entity

class Queue:
    bindings: set[Any]

# module: kombu.message

class Message:
    _decoded_cache: Any
    body: Any
    channel: Any
    delivery_tag: Any
    errors: list[Any]
    headers: dict[str, Any]
    properties: dict[str, Any]
    # The harness's transports set these.
    harness_queue: str | None
    raw_body: bytes

# module: kombu.messaging

class Producer:
    __connection__: Connection | None
    channel: Any
    connection: Connection
    def __init__(self, channel: Any, *args: Any, **kwargs: Any) -> None: ...
    def publish(self, body: Any, *args: Any, **kwargs: Any) -> Any: ...

# module: kombu.pools

class ProducerPool:
    connection: Any

# module: kombu.serialization

registry: Any

def dumps(data: Any, serializer: str | None = ...) -> tuple[str, str, Any]: ...
def loads(
    data: Any, content_type: str | None, content_encoding: str | None, accept: Any = ..., force: bool = ...
) -> Any: ...

# module: kombu.transport.base

class Transport:
    client: Any
    def drain_events(self, connection: Any, timeout: float | None = ...) -> Any: ...

# module: kombu.transport.redis

class Channel:
    qos: Any
    @property
    def active_queues(self) -> Collection[str]: ...
    def _brpop_read(self, **options: Any) -> Any: ...
    def _brpop_start(self, timeout: float | None = ...) -> None: ...
    def _create_client(self, asynchronous: bool = ...) -> Any: ...
    def _get_client(self) -> Any: ...
    def _on_connection_disconnect(self, connection: Any) -> None: ...
    def _q_for_pri(self, queue: str, pri: int) -> str: ...

class MultiChannelPoller:
    def maybe_refresh_binding_expiry(self) -> None: ...
    _chan_to_sock: dict[Any, Any]
    _channels: set[Any]
    _fd_to_chan: dict[int, Any]

class QoS:
    channel: Any
    def _remove_from_indices(self, delivery_tag: Any, pipe: Any = ...) -> Any: ...

class Transport:
    cycle: Any

# module: kombu.transport.virtual.base

class Channel:
    connection: Any
    def basic_consume(self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **kwargs: Any) -> None: ...

class Transport:
    channels: list[Any]
    def _deliver(self, message: Any, queue: str) -> None: ...

# module: kombu.utils.imports

def symbol_by_name(name: Any, *args: Any, **kwargs: Any) -> Any: ...

# module: kombu.utils.json
_encoders: dict[type, Any]

def register_type(
    t: type, marker: str | None, encoder: Callable[[Any], Any], decoder: Callable[[Any], Any]
) -> None: ...

# module: vine.promises

class promise:
    fun: Any
