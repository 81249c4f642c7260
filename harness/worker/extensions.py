"""The interfaces through which features and operations extend a worker. `harness.wiring` lists their uses."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from threading import Event
from typing import Any, cast

from kombu import Message as KombuMessage
lazy from celery.worker.consumer import Consumer

from harness.arguments.message import Message
from harness.relay.prefilter import RelayFilter
from harness.runtime import Runtime
from harness.worker.reporting.runs import RunListener

#: Takes a task's name and its message, and returns what may be reported of its arguments.
ReadArguments = Callable[[str, Message], dict[str, Any] | None]


@dataclass(frozen=True)
class Sidecar:
    """A process or thread that a few elected workers run for their service.

    Attributes:
        run: Takes the harness, the worker's node name and a callback that reports whether a pass of the loop has
            succeeded. Returns after SIGTERM. With None there is no process, and the worker consults `elected_roles`.
        list_abilities: Returns what this worker's sidecar can do that another's might not, or None if it is turned off.
        timeout: Seconds without a successful pass after which the sidecar is failing.
        run_in_thread: Like `run`, for an app without jobs. It returns when the event is set.
        preload: Imports what that thread would take long to import, because a fork has to wait for an import.
    """

    run: Callable[[Runtime, str, Callable[..., None]], None] | None
    list_abilities: Callable[[Runtime], frozenset[str] | None]
    timeout: float
    run_in_thread: Callable[[Runtime, str, Callable[..., None], Event], None] | None = None
    preload: Callable[[Runtime], None] = lambda _: None


class Dispatcher:
    """Hands the requests of a consumer's jobs to its pool. Recreated on reconnect."""

    def __init__(self, consumer: Consumer) -> None:
        self.consumer = consumer

    def receive(self, handle: Callable[[Any], None], message: KombuMessage) -> None:
        """Pass any message to Celery's `handle`, which calls `add` if it is a job's."""
        handle(message)

    def add(self, request: Any) -> None:
        """Queue a job's request for the pool."""
        self.consumer.on_task_request(request)

    def record_duration(self, name: str, seconds: float) -> None:
        """Note how long a job of this task has taken."""

    def close(self) -> None:
        """Drop the waiting requests, which the broker will redeliver."""


@dataclass(frozen=True)
class WorkerExtensions:
    """Everything that a worker and its relay run beyond the core. `sidecars` is keyed by role."""

    sidecars: Mapping[str, Sidecar]
    relay_filters: Sequence[type[RelayFilter]]
    dispatcher: type[Dispatcher]
    run_listeners: Sequence[RunListener] = ()
    #: Returns whether the transport has stopped fetching messages, although it is connected.
    is_feed_stalled: Callable[[], bool] = lambda: False
    #: None unless the history is on.
    read_arguments: ReadArguments | None = None


def get_extensions(harness: Runtime) -> WorkerExtensions:
    """Return the extensions that `Harness` has passed in."""
    return cast(WorkerExtensions, harness.worker_extensions)
