"""Report each message from its publication until the worker has finished with it.

A tracked task that succeeds stores nothing, so only these events show that a run and all that it has sent are over.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, cast

from billiard.util import get_pdeathsig
from celery.concurrency.prefork import TaskPool
from celery.worker import state
from kombu import Message, Producer, Queue

from harness.brokers.capture import task_name
from harness.brokers.postgresql import is_postgresql
from harness.features.tracking.selection import tracked_tasks
from harness.runtime import Runtime, is_job
from harness.testing.patching import wrap
from harness.testing.rehearsal.journal import (
    Fetched,
    Published,
    Ready,
    Requeued,
    Resized,
    RunEnded,
    Settled,
    Started,
    WorkerJournal,
)
from harness.testing.rehearsal.steps import SPARE_PROCESS, TaskForm
from harness.worker.consumer import Consumer
from harness.worker.extensions import get_extensions
from harness.worker.reporting.runs import FinishedRun, RunListener

#: Seconds between two looks at the unsettled messages.
_INTERVAL = 0.01


def describe_publication(body: Any, options: Mapping[str, Any]) -> Published | None:
    """Return the event for the arguments of kombu's `Producer.publish`, or None if the message is not a task's."""
    headers = options.get("headers") or {}
    if (task := task_name(body, headers)) is None:
        return None
    declared = (entity.name for entity in options.get("declare") or () if isinstance(entity, Queue))
    queue = next(declared, options.get("routing_key"))
    return Published(_get_id(headers, options), task, str(queue), _read_eta(headers))


def publish(
    journal: WorkerJournal, send: Callable[..., Any], producer: Any, body: Any, /, *args: Any, **options: Any
) -> Any:
    """Call `Producer.publish`, and report the message."""
    result = send(producer, body, *args, **options)
    if (event := describe_publication(body, options)) is not None:
        journal.add(event)
    return result


def _get_id(headers: Mapping[str, Any], properties: Mapping[str, Any]) -> str:
    return str(headers.get("id") or properties.get("correlation_id"))


def _copy(message: Message, headers: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of `Producer.publish` for the same message. Its body has been decompressed."""
    return {
        "body": message.body if isinstance(message.body, str) else bytes(message.body or b""),
        "content_type": message.content_type,
        "content_encoding": message.content_encoding,
        "headers": {name: value for name, value in headers.items() if name != "compression"},
        **{name: message.delivery_info.get(name) for name in ("exchange", "routing_key")},
        **{name: message.properties.get(name) for name in ("correlation_id", "reply_to", "priority")},
    }


def _read_eta(headers: Mapping[str, Any]) -> float | None:
    with suppress(KeyError, TypeError, ValueError):
        return datetime.fromisoformat(headers["eta"]).timestamp()
    return None


class Messages:
    """Follows the messages in the worker's main process, and gives the pool a spare process on request."""

    def __init__(self, folder: Path) -> None:
        self._journal = WorkerJournal(folder)
        self._spare = folder / SPARE_PROCESS
        #: The ID of each message that is not settled.
        self._unsettled: dict[Message, str] = {}
        self._started: set[Message] = set()
        #: The writer of a tracked task's dead letter, by the task's message.
        self._writers: dict[Message, Any] = {}
        self._consumer: Any = None
        self._usual_size = 0
        self._has_spare = False

    def install(self) -> None:
        wrap(Producer, "publish", partial(publish, self._journal))
        wrap(Consumer, "create_task_handler", self._create_handler)
        wrap(Message, "reject", self._reject)
        with suppress(OSError):  # only Linux has it
            get_pdeathsig()  # or cffi builds a C parser in each process that replaces a killed one

    def _create_handler(self, create: Callable[..., Any], consumer: Any, /, *args: Any, **kwargs: Any) -> Any:
        if self._consumer is None:
            self._begin(consumer)
        consumer.timer.call_repeatedly(_INTERVAL, self._poll)
        return partial(self._receive, create(consumer, *args, **kwargs))

    def _begin(self, consumer: Any) -> None:
        self._consumer = consumer
        app = consumer.app
        harness = Runtime.of(app)
        cast(list[RunListener], get_extensions(harness).run_listeners).append(self._note_run)
        forms = {name: _get_form(task) for name, task in app.tasks.items()}
        forms |= {task.name: TaskForm.tracked for task in tracked_tasks(harness)}
        is_prefork = isinstance(consumer.pool, TaskPool)
        self._usual_size = consumer.pool.num_processes
        queues = frozenset(app.amqp.queues.consume_from)
        periodic = frozenset(entry.get("task") for entry in (app.conf.beat_schedule or {}).values())
        self._journal.add(Ready(queues, forms, is_prefork, is_postgresql(app.conf), periodic))

    def _receive(self, handle: Callable[[Message], None], message: Message) -> None:
        headers = message.headers if isinstance(message.headers, dict) else {}
        self._unsettled[message] = job_id = _get_id(headers, message.properties)
        self._journal.add(Fetched(job_id, str(headers.get("task")), _read_eta(headers), _copy(message, headers)))
        handle(message)

    def _reject(self, reject: Callable[..., None], message: Message, requeue: bool = False) -> None:
        if requeue and message in self._unsettled:
            self._journal.add(Requeued(self._unsettled[message]))
        reject(message, requeue)

    def _note_run(self, run: FinishedRun) -> None:
        if not run.is_job:
            self._writers[run.request.message] = run.request.journal
        error = f"{run.error.type}: {run.error.message}" if run.error else ""
        self._journal.add(RunEnded(run.id, run.outcome, error))

    def _poll(self) -> None:
        active = {request.message for request in [*state.active_requests]}
        reserved = {request.message for request in [*state.reserved_requests]}
        for message, job_id in [*self._unsettled.items()]:
            if message in active and message not in self._started:
                self._started.add(message)
                self._journal.add(Started(job_id))
            if message.acknowledged and message not in active and message not in reserved:
                self._settle(message)
        self._resize()

    def _settle(self, message: Message) -> None:
        self._started.discard(message)
        report = partial(self._journal.add, Settled(self._unsettled.pop(message)))
        if (writer := self._writers.pop(message, None)) is None:
            report()
        else:
            writer.start()
            writer.when_written(report)

    def _resize(self) -> None:
        if (is_wanted := self._spare.exists()) == self._has_spare:
            return
        pool = self._consumer.pool
        size = max(2, self._usual_size) if is_wanted else self._usual_size
        if change := size - pool.num_processes:
            if state.active_requests:
                return
            (pool.grow if change > 0 else pool.shrink)(abs(change))
            self._consumer._update_prefetch_count(change)
        pool.maintain_pool()
        if len(pool.info["processes"]) == size:  # a process that is still exiting could be given a task
            self._has_spare = is_wanted
            self._journal.add(Resized(is_wanted))


def _get_form(task: Any) -> TaskForm:
    if not is_job(task):
        return TaskForm.untracked
    return TaskForm.own_commits if task.refusal is None and not task.spec.atomic else TaskForm.one_transaction
