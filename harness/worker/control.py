"""The remote control commands with which an operator inspects or terminates a running task, and drains a worker."""

import faulthandler
import logging
import resource
import socket
import time
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from typing import Any

from celery import Celery, bootsteps, signals
from celery.concurrency.prefork import TaskPool as PreforkPool
from celery.concurrency.solo import TaskPool as SoloPool
from celery.utils.collections import AttributeDict
from celery.worker import state as worker_state
from celery.worker.components import Beat, Pool
from celery.worker.consumer import Consumer
from celery.worker.control import control_command, inspect_command
from celery.worker.request import Request
from kombu import Message as KombuMessage
from kombu.utils.compat import detect_environment

from harness.db.native_threads import get_native, start_native_thread
from harness.failures.reasons import tracked_consumer
from harness.runtime import Runtime
from harness.worker.bootsteps import find_step
from harness.worker.reporting.stacks import DUMP, StackPipe, read_own_stack
from harness.worker.request import JobRequest, get_task_name
from harness.worker.spawning.inheritance import Current, on_spawn
from harness.worker.stopping.listener import Listener
from harness.worker.stopping.pools import extend_gevent, extend_prefork, extend_soft_limit
from harness.worker.stopping.reports import Survivors
from harness.worker.stopping.suspension import Suspender
from harness.worker.stopping.termination import Termination

log = logging.getLogger("harness")

#: Seconds between an event loop's signs of life, and without one after which it counts as blocked.
TICK = 1.0
BLOCKED_AFTER = 1.5


@inspect_command(visible=False)
def harness_find(
    state: Any, service: str, job_id: str, task: str | None, stack: bool, ending: bool = False, **_: Any
) -> list[Any]:
    """Describe the running tasks with this ID.

    `ending` adds those that have been signalled, which Celery forgets, and those that have ended but left a statement.
    """
    pool = state.consumer.pool
    found = []
    step = find_step(state.consumer.controller, ControlStep)
    signalled = step.list_ending() if ending else []
    survivors = step.survivors.list_recent() if ending else []
    for request in _find_active(state.app, service, job_id, task, [*signalled, *survivors]):
        is_job = isinstance(request, JobRequest)
        name = get_task_name(request)
        found.append(
            {
                "task": name,
                "consumer": request.task.spec.consumer if is_job else tracked_consumer(service, name),
                "pool": type(pool).__module__.rpartition(".")[2],
                # Celery can raise an exception in a greenlet, but that does not prove that a job has stopped.
                "can_terminate": isinstance(pool, PreforkPool) or (pool.is_green and not is_job),
                "frames": _read_stack(state.consumer, request) if stack else [],
                "has_left_statement": request in survivors and request not in signalled,
            }
        )
    return found


@control_command(visible=False)
def harness_terminate(state: Any, service: str, job_id: str, task: str, **_: Any) -> list[str]:
    """Terminate the prefork processes that run a task with this ID. Returns its name for each."""
    requests = _find_active(state.app, service, job_id, task) if isinstance(state.consumer.pool, PreforkPool) else []
    step = find_step(state.consumer.controller, ControlStep)
    return [get_task_name(request) for request in requests if step.terminate_request(state.consumer, request)]


@control_command(visible=False)
def harness_drain(state: Any, service: str, is_drained: bool, **_: Any) -> list[bool] | None:
    """Stop consuming every queue, or resume those that are not paused."""
    if Runtime.of(state.app).settings.service != service:
        return None
    state.consumer.is_drained = is_drained
    state.consumer.call_soon(state.consumer.follow_pauses)
    return [is_drained]


def _find_active(app: Celery, service: str, job_id: str, task: str | None, others: Iterable[Any] = ()) -> list[Any]:
    if Runtime.of(app).settings.service != service:  # services that share a broker may use the same IDs
        return []
    requests = {*worker_state.active_requests.copy(), *others}
    return [each for each in requests if each.id == job_id and task in (None, get_task_name(each))]


def _read_stack(consumer: Consumer, request: Request) -> list[Any]:
    pipe = find_step(consumer.controller, ControlStep).pipe
    return pipe.read(request.worker_pid) if pipe else read_own_stack(consumer.pool, request.id)


class ControlStep(bootsteps.StartStopStep):
    """Prepare a worker to report stacks and to stop tasks."""

    requires = (Pool, Beat)
    pipe: StackPipe | None = None

    def create(self, worker: Any) -> None:
        self._on_stop = ExitStack()
        self.terminations: list[Termination] = []
        self.survivors = Survivors()
        self._green_requests: set[Any] = set()
        if issubclass(worker.pool_cls, PreforkPool):
            self.pipe = StackPipe()
            self._on_stop.callback(self.pipe.close)
            self._suspender = Suspender()
            self._on_stop.callback(self._suspender.close)
            for receiver in (self.pipe.install_handlers, self._suspender.start_listener, extend_soft_limit):
                signals.worker_process_init.connect(receiver)
                self._on_stop.callback(signals.worker_process_init.disconnect, receiver)
            on_spawn(worker, _prepare_spawned_process, self.pipe, Current(self._suspender.get_new_end))
            worker.pool.Pool = extend_prefork(worker.pool.Pool, worker, self._suspender)
            worker.pool.BlockingPool = extend_prefork(worker.pool.BlockingPool, worker, self._suspender)

    def terminate_request(self, consumer: Consumer, request: Request) -> bool:
        """Begin to terminate a task of the prefork pool. Return False if it has ended."""
        termination = Termination(consumer, request, self._suspender, self.survivors)
        self.terminations = [*filter(Termination.is_running, self.terminations), termination]
        return termination.start()

    def list_ending(self) -> list[Any]:
        """Return the requests that have been terminated, but whose tasks may still write."""
        return [*(each.request for each in self.terminations if each.is_running()), *self._green_requests.copy()]

    def start(self, worker: Any) -> None:
        if self.pipe is not None:
            return
        if worker.pool.is_green and detect_environment() == "gevent":
            extend_gevent(worker.pool, self._green_requests, self.survivors)
        # While C code holds the interpreter's lock, no thread can answer, and Celery's handler of SIGUSR1 cannot run.
        # This dump needs no lock, and so can crash a worker that is not stuck. It therefore has a signal of its own.
        # Under a file size limit, the kernel sends that signal too, and a dump to a full log would repeat forever.
        if resource.getrlimit(resource.RLIMIT_FSIZE)[0] == resource.RLIM_INFINITY:
            faulthandler.register(DUMP, 2)
            self._on_stop.callback(faulthandler.unregister, DUMP)
        if worker.app.conf.worker_enable_remote_control and (worker.pool.is_green or isinstance(worker.pool, SoloPool)):
            self._on_stop.callback(Standby(worker).stop)

    def stop(self, worker: Any) -> None:
        self._on_stop.close()

    terminate = stop


def _prepare_spawned_process(harness: Runtime, pipe: StackPipe, requests: int) -> None:
    pipe.install_handlers()
    Listener(socket.socket(fileno=requests)).start()
    extend_soft_limit()


class Standby:
    """Answers `harness_find` from a thread, for the pools on which a task can block the worker's event loop.

    The thread connects to the broker when that first happens.
    """

    def __init__(self, worker: Any) -> None:
        self.worker = worker
        self._seen = time.monotonic()
        self._is_stopped = False
        self._timer_entry = worker.timer.call_repeatedly(TICK, self._tick)
        start_native_thread(self._run)

    def stop(self) -> None:
        self._is_stopped = True
        self._timer_entry.cancel()

    def _tick(self) -> None:
        if self.worker.pool.is_green or not worker_state.active_requests:  # the solo pool's timer may be a thread
            self._seen = time.monotonic()

    def _is_blocked(self) -> bool:
        return bool(worker_state.active_requests) and time.monotonic() - self._seen > BLOCKED_AFTER

    def _run(self) -> None:
        sleep = get_native("time", "sleep", time.sleep)
        while not self._is_stopped:
            try:
                if self._is_blocked():
                    self._listen()
            except Exception as error:
                log.debug("Could not listen for remote control beside the event loop: %r", error)
            sleep(TICK)

    def _listen(self) -> None:
        app = self.worker.app
        name = self.worker.hostname
        with app.connection_for_read() as connection:
            mailbox = app.control.mailbox(connection)
            channel = connection.default_channel
            mailbox.producer_pool = None  # its connections belong to the blocked thread
            state = AttributeDict(app=app, consumer=self.worker.consumer)
            node = mailbox.Node(name, state, channel, {"harness_find": harness_find})

            def on_message(body: Any, message: KombuMessage) -> None:
                if body.get("method") in node.handlers and self._is_blocked():
                    node.handle_message(body, message)

            mailbox.Node(f"{name}.standby", channel=channel).listen(callback=on_message)
            while not self._is_stopped:
                with suppress(TimeoutError):
                    connection.drain_events(timeout=TICK)
