"""Run a worker's sidecar processes: relay, receiver and watch. They exit with the worker."""

from __future__ import annotations

import ctypes
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable
from functools import cache, partial
from importlib import import_module

from kombu.utils.compat import detect_environment

from harness.brokers.messages import is_redis
from harness.brokers.publisher import Publisher
from harness.core.failure import Kind, Reason
from harness.db.sockets import detach, open_connections
from harness.relay import Relay, WakeUp
from harness.runtime import Runtime
from harness.sources.receiver import run_receiver
from harness.store.batches import ABANDONED_AFTER
from harness.store.catalog import Catalog
from harness.store.heartbeats import RECEIVER, RELAY, WATCH
from harness.store.inbox import InboxRow, is_outside
from harness.store.leases import Caps
from harness.watch.watch import run_watch
from harness.worker.external_queues import ExternalQueues
from harness.worker.forwarder import Forwarder
from harness.worker.health import Pulse
from harness.worker.prefilter import build_prefilter
from harness.worker.rejections import record_rejection

log = logging.getLogger("harness")

#: The prctl(2) option that sets the signal a process receives when its parent dies.
PR_SET_PDEATHSIG = 1
#: The exit code of a sidecar whose work raised an exception.
CRASHED = 70


def run_relay(harness: Runtime, pulse: Callable[[bool], None] = lambda succeeded: None) -> None:
    """Run the relay until SIGTERM or SIGINT."""
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    harness.database.idle_timeout = ABANDONED_AFTER  # other relays skip the rows that this one has locked
    build_relay(harness).run(stop, pulse)


def build_relay(harness: Runtime) -> Relay:
    """Build the relay for the harness's service."""
    settings, publisher = harness.settings, Publisher(harness.app)
    catalog, own_caps = Catalog(settings.schema_name, settings.service), cache(partial(get_caps, harness))
    external = ExternalQueues(harness, publisher)
    relay = Relay(
        harness.database,
        harness.store,
        settings.service,
        external,
        harness.events,
        batch=settings.relay_batch,
        lease=settings.lease,
        longest_lease=settings.lease_longest,
        poll=settings.relay_poll,
        run_lease=settings.run_lease,
        # kombu's Redis transport serves priority 0 first, RabbitMQ the highest.
        highest_first=not is_redis(harness.app.conf),
        caps=lambda: _merge_caps(catalog.caps, own_caps(), settings.max_in_flight),
        outside=lambda row: is_outside(row) or external.holds(row) or _is_plain_task(harness, catalog, row),
        refresh=catalog.refresh,
        wake=WakeUp(harness.database, settings.schema_name, settings.service) if settings.notify else None,
        connect=publisher.open,
        forward=Forwarder(harness),
        dead_letter=partial(record_rejection, harness),
    )
    relay.prefilter = build_prefilter(harness)
    return relay


def get_caps(harness: Runtime) -> dict[str, int | None]:
    """Return the `max_in_flight` of each of the app's jobs, by consumer."""
    jobs = sorted(harness.jobs().values(), key=lambda job: job.max_in_flight is not None)  # jobs may share a consumer
    return {job.consumer: job.max_in_flight for job in jobs}


def _merge_caps(others: dict[str, int | None], own: dict[str, int | None], default: int | None) -> Caps:
    return Caps({consumer: cap for consumer, cap in (others | own).items() if cap is not None}, default)


def _is_plain_task(harness: Runtime, catalog: Catalog, row: InboxRow) -> bool:
    """Return whether the row is for a plain task that was unknown to the worker that stored it.

    Being a plain task here is not enough: during a rollout, newer workers may already run it as a job.
    """
    task = harness.app.tasks.get(row.task)
    is_plain = row.task in catalog.plain_tasks if task is None else not getattr(task, "is_job", False)
    if not is_plain or row.consumer != f"{row.service}/{row.task}":
        return False
    if row.failures:
        return all(failure.get("kind") == Kind.unknown_task for failure in row.failures)
    if row.letter_id is None:
        return False
    with harness.database.begin("read_dead_letter", row.job_id) as session:
        dead_letter = harness.store.dead_letters.get(session, row.service, row.letter_id)
    return dead_letter is not None and dead_letter.reason == Reason.unknown_task


def run_sidecar(harness: Runtime, role: str, worker: str, pulse: Pulse) -> int:
    """Run a sidecar of the node `worker` until SIGTERM, and return its exit code."""
    mains: dict[str, Callable[..., None]] = {
        RELAY: run_relay,
        RECEIVER: run_receiver,
        WATCH: partial(run_watch, worker=worker),
    }
    try:
        mains[role](harness, pulse=pulse)
    except BaseException:
        log.exception("%s: exited with an error; the worker will restart it", role)
        return CRASHED
    return 0


def start_child(main: Callable[[], int]) -> int:
    """Fork a sidecar that exits with the result of `main`, and return its process ID."""
    pid = os.fork()
    if pid:
        return pid
    code = CRASHED
    try:
        prepare_child()
        _abandon_greenlets()
        code = main()
    finally:
        sys.stderr.flush()
        os._exit(code)


def prepare_child() -> None:
    """Drop the worker's signal handlers in a new sidecar, and tie its life to the worker's."""
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGCHLD):
        signal.signal(number, signal.SIG_DFL)
    # Ctrl-C on a terminal reaches the whole group, but the worker decides when its children end.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    _Worker.forked_by_main = True  # or by the poller's thread, which also outlives its sidecars
    end_with_worker()


def _abandon_greenlets() -> None:
    """Switch to a new gevent or eventlet hub. Greenlets survive a fork, so the worker's tasks would also run here."""
    environment = detect_environment()
    if environment == "gevent":
        local = import_module("gevent._hub_local")
        local.set_loop(None)
        local.set_hub(local.get_hub_class()(default=False))
    elif environment == "eventlet":
        import_module("eventlet.hubs").use_hub()


class _Worker:
    """The worker that this process is, or was forked from."""

    pid: int | None = None
    #: The connections that it had before it forked anything. Its children may keep these.
    connections: frozenset[tuple[int, int]] = frozenset()
    #: Whether the worker's main thread forked this process.
    forked_by_main = True


def remember_worker() -> None:
    """Record the worker's process ID and open connections. Call before forking and before consuming."""
    _Worker.pid = os.getpid()
    _Worker.connections = frozenset(open_connections().values())


def remember_parent(pid: int) -> None:
    """Record the worker's process ID in a sidecar that was not forked from it."""
    _Worker.pid = pid


def forget_worker() -> None:
    """Stop treating this process as a worker, so that its later forks are left alone."""
    _Worker.pid = None


def is_worker() -> bool:
    """Return whether this is the worker's main process. The solo pool sends `worker_process_init` there too."""
    return _Worker.pid == os.getpid()


def end_with_worker(number: signal.Signals = signal.SIGTERM) -> None:
    """Arrange for this child to receive a signal when the worker dies, or exit if it already has.

    Does nothing in the worker itself (the solo pool). The signal needs Linux and a fork from the main thread, because
    the kernel treats the forking thread as the parent.
    """
    if _Worker.pid in (None, os.getpid()):
        return
    if sys.platform == "linux" and _Worker.forked_by_main:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, number)
    if os.getppid() != _Worker.pid:
        os._exit(0)


def _before_fork() -> None:
    _Worker.forked_by_main = threading.current_thread() is threading.main_thread()


def _close_inherited() -> None:
    """Close the connections that a child inherited from the running worker.

    An inherited broker connection would hide the worker's death from the broker and delay redelivery.
    """
    if _Worker.pid is not None and _Worker.pid == os.getppid():
        detach(descriptor for descriptor, what in open_connections().items() if what not in _Worker.connections)


os.register_at_fork(before=_before_fork, after_in_child=_close_inherited)
