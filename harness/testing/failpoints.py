"""Inject faults into a real worker at named points.

The harness announces points through transaction names and `failpoint()` calls, which do nothing until `install` runs.
`arm` creates a file in the HARNESS_FAIL_POINTS directory. The first process to reach the point renames that file, so
each one fires once.
"""

import hashlib
import json
import os
import signal
import socket
import time
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from functools import cache
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from amqp.connection import Connection as AmqpConnection
from celery import current_app
from kombu.utils.url import parse_url
from redis.connection import AbstractConnection as RedisConnection
from sqlalchemy import Pool, event

from harness.core import failpoints as hooks
from harness.db.cursors import CursorOwner
from harness.db.drivers import is_lost, unwrap
from harness.deprecated.names import FAIL_POINTS

VARIABLE = "HARNESS_FAIL_POINTS"
#: Every point and where it is, in the order of a job's life.
POINTS = {
    "before_pool": "in the worker's parent: the message is there, no child has it yet",
    "after_pool": "in the worker's parent: a child has it",
    "before_count": "the message was redelivered, and that is not counted yet",
    "after_count": "it is counted, the work has not begun",
    "wait_written": "the inbox has a job that waits for its eta, not committed",
    "wait_committed": "that is committed, the message is not acknowledged",
    "before_fence": "the work transaction has not begun",
    "after_fence": "the fence is taken, the handler has not begun",
    "before_handler": "the handler is called now",
    "after_handler": "the handler has returned; what its session still holds is not flushed",
    "before_commit": "all is flushed, nothing is committed",
    "after_commit": "the job is done, the message is not acknowledged",
    "lock_wait_written": "a job whose `lock=` is held has been written to the inbox, not committed",
    "lock_wait_committed": "that is committed, the message is not acknowledged",
    "checkpoint_written": "a checkpoint is written, not committed",
    "checkpoint_committed": "that is committed, the fence has not been taken again",
    "late_result_written": "the handler has returned after `job.commit()`; its result is written, not committed",
    "before_claim": "a job with external effects is not claimed yet",
    "claim_written": "it is claimed, and the inbox keeps its message; not committed",
    "claim_committed": "that is committed, its handler has not been called",
    "before_done": "its handler has returned, `done` is not written",
    "done_written": "`done` is written, not committed",
    "done_committed": "that is committed, the message is not acknowledged",
    "before_give_up": "a claim is found that will never be completed; its dead letter is not written",
    "before_stand_aside": "another delivery has held the fence for too long; that is not written down yet",
    "after_stand_aside": "the inbox keeps the job, the message is not acknowledged",
    "turn_taken": "a job with a key has its turn, and the key is locked; its handler has not been called",
    "before_turn_back": "a job with a key is out of turn; that is not written down yet",
    "after_turn_back": "the relay has its row again, the message is not acknowledged",
    "before_pass_on": "a job with a key has ended, that is committed; the next one of its key is not due yet",
    "after_pass_on": "the next one is due, the message is not acknowledged",
    "before_verdict": "the attempt has failed; that is not written down yet",
    "verdict_before_commit": "the deferral or the dead letter is written, not committed",
    "verdict_after_commit": "it is committed, the message is not acknowledged",
    "before_record": "in the worker's parent: a child has died, another one is to record it",
    "after_record": "in the worker's parent: another one has it",
    "before_alert": "a dead letter is committed, it has not been reported",
    "after_alert": "log, Sentry and alerts have been told",
    "before_ack": "in the worker's parent: the outcome is known",
    "after_ack": "in the worker's parent: the message is acknowledged",
    "before_send": "a next step of the job (a link, the next of its chain) is not sent yet",
    "after_send": "it is sent",
    "before_store": "the result backend has not been told of the outcome",
    "after_store": "it has been told",
    "before_row_removed": "all next steps are sent, the inbox still has the row that remembers them",
    "after_row_removed": "the row is gone, the message is not acknowledged",
    "relay_lease_written": "in the relay: a due row is leased, not committed",
    "relay_leased": "in the relay: that is committed, the row is not published",
    "relay_published": "in the relay: it is published",
    "relay_before_release": "in the relay: publishing has failed, the lease is not taken back",
    "relay_after_release": "in the relay: it is taken back",
    "replay_held": "a replay has locked the fence and the dead letter",
    "replay_written": "the job is in the inbox again, not committed",
    "replay_committed": "that is committed, it has not been reported",
    "discard_written": "a dead letter is closed, not committed",
    "discard_committed": "that is committed, it has not been reported",
    "prune_fences_written": "old fences are deleted, not committed",
    "prune_dead_letters_written": "old dead letters are deleted, not committed",
    "prune_committed": "a batch of either is gone, the others are not looked at yet",
    "before_take": "in the receiver: it has a message, nothing is stored",
    "take_written": "in the receiver: the message's job is in the inbox, not committed",
    "take_committed": "in the receiver: that is committed, the message is not acknowledged",
    "take_acknowledged": "in the receiver: it is acknowledged",
    "before_take_dead_letter": "in the receiver: a message can't be read, its dead letter is not written",
    "after_take_dead_letter": "in the receiver: the dead letter is committed, the message is not acknowledged",
    "before_enqueue": "a producer is about to write to the inbox",
    "after_enqueue": "it has written, its transaction is not committed",
}
#: The points of each transaction: before it begins, when all is written, and when that is committed.
TRANSACTIONS = {
    "redelivery": ("before_count", None, "after_count"),
    "eta": (None, "wait_written", "wait_committed"),
    "paused": (None, "wait_written", "wait_committed"),
    "work": ("before_fence", "before_commit", "after_commit"),
    "lock_busy": (None, "lock_wait_written", "lock_wait_committed"),
    "checkpoint": (None, "checkpoint_written", "checkpoint_committed"),
    "result": (None, "late_result_written", None),
    "claim": ("before_claim", "claim_written", "claim_committed"),
    "done": ("before_done", "done_written", "done_committed"),
    "fence_busy": ("before_stand_aside", None, "after_stand_aside"),
    "out_of_turn": ("before_turn_back", None, "after_turn_back"),
    "verdict": ("before_verdict", "verdict_before_commit", "verdict_after_commit"),
    "release": ("relay_before_release", None, "relay_after_release"),
    "replay": (None, None, "replay_committed"),
    "discard": (None, "discard_written", "discard_committed"),
    "prune": (None, None, "prune_committed"),
    "receive": ("before_take", "take_written", "take_committed"),
}
_POINT_AT = {
    place: point
    for name, points in TRANSACTIONS.items()
    for place, point in zip((f"before {name}", f"{name} written", f"{name} committed"), points, strict=True)
    if point is not None
}
#: Here an exception is the handler's own.
IN_HANDLER = ("before_handler", "after_handler")
#: Here the product expects an exception: of the handler, or of the broker.
RAISING = (*IN_HANDLER, "relay_leased")
#: Here the process has no connection to PostgreSQL.
IN_PARENT = ("before_pool", "after_pool", "before_record", "after_record", "before_ack", "after_ack")
#: Here the job's id is not known: these are armed for any job.
WITHOUT_JOB_ID = (
    "replay_committed",
    *(point for point in POINTS if point.startswith(("discard_", "prune_")) or point.endswith("_enqueue")),
)


class Fault(StrEnum):
    """A fault to inject."""

    kill_process = "kill_process"
    """SIGKILL to the process that comes there: the pool's child, the parent or the relay."""
    kill_worker = "kill_worker"
    """SIGKILL to the whole worker: parent, children, relay."""
    lose_database = "lose_database"
    """The process's connections to PostgreSQL break, as by a network that fails."""
    lose_broker = "lose_broker"
    """The connections to the broker break: the process's own, and those of the worker's parent."""
    raise_error = "raise_error"
    """FailPointError: the handler's (`before_handler`, `after_handler`), or the broker's (`relay_leased`)."""


class FailPointError(Exception):
    """Raised by `Fault.raise_error`."""


@dataclass(frozen=True)
class FailPoint:
    """An armed point. `times` is how often it fires."""

    point: str
    fault: Fault
    job_id: str | None
    times: int
    files: tuple[Path, ...]

    @property
    def fired(self) -> int:
        """How often it has fired."""
        return sum(file.with_suffix(".fired").exists() for file in self.files)

    @property
    def broken(self) -> int:
        """How many connections were open and have been broken."""
        files = (file.with_suffix(".broken") for file in self.files)
        return sum(int(file.read_text() or 0) for file in files if file.exists())

    def disarm(self) -> None:
        """Keep it from firing again."""
        for file in self.files:
            file.unlink(missing_ok=True)


def arm(folder: Path, point: str, fault: Fault | str, job_id: str | None = None, times: int = 1) -> FailPoint:
    """Arm a point for one job, or without `job_id` for whichever comes first.

    `folder` is the one in HARNESS_FAIL_POINTS of the process that is to fail; a `Worker` has it as `points`. Raises
    ValueError for a point that does not exist, and for a fault that can't happen there.
    """
    point, fault = FAIL_POINTS.get(point, point), Fault(fault)
    if point not in POINTS:
        raise ValueError(f"there is no fail point {point!r}; there are {', '.join(POINTS)}")
    if fault is Fault.raise_error and point not in RAISING:
        text = f"raise_error is for {' and '.join(IN_HANDLER)}, and for relay_leased (the broker refuses the message)"
        raise ValueError(f"{text}: at {point!r} there is nobody who could raise it")
    if fault is Fault.lose_database and point in IN_PARENT:
        raise ValueError(f"at {point!r} the process has no connection to PostgreSQL")
    if point in WITHOUT_JOB_ID and job_id is not None:
        raise ValueError(f"at {point!r} nobody knows the job: arm it without job_id")
    number = time.monotonic_ns()
    files = tuple(folder / f"{point}.{_mark(job_id)}.{number}-{index}.armed" for index in range(times))
    for file in files:
        draft = file.with_suffix(".draft")
        draft.write_text(json.dumps({"fault": fault, "job_id": job_id}))
        draft.rename(file)
    return FailPoint(point, fault, job_id, times, files)


def _mark(job_id: str | None) -> str:
    """An id as a part of a file's name."""
    return "any" if job_id is None else hashlib.sha256(job_id.encode()).hexdigest()[:32]


def install() -> None:
    """Listen for jobs that pass a point. Called before the pool forks; does nothing without HARNESS_FAIL_POINTS."""
    if os.environ.get(VARIABLE):
        _install()


@cache
def _install() -> None:
    _remember_connections(Path(os.environ[VARIABLE]))
    hooks.watcher = _passed


def _passed(place: str, job_id: str) -> None:
    if (point := point_at(place)) is not None:
        hit(point, job_id)


def point_at(place: str) -> str | None:
    """Return the fail point for an announced place, if it has one."""
    point = _POINT_AT.get(place, place)
    return point if point in POINTS else None


def hit(point: str, job_id: str) -> None:
    """Fail here, if this point is armed for this job."""
    folder = Path(os.environ[VARIABLE])
    armed = sorted([*folder.glob(f"{point}.{_mark(job_id)}.*.armed"), *folder.glob(f"{point}.any.*.armed")])
    for file in armed:
        try:
            fault = Fault(json.loads(file.read_text())["fault"])
            file.rename(file.with_suffix(".fired"))  # refused to all but one process
        except FileNotFoundError:
            continue
        broken = _fail(fault, point, job_id)
        file.with_suffix(".broken").write_text(str(broken))
        return


def _fail(fault: Fault, point: str, job_id: str) -> int:
    """Inject the fault and return the number of connections that it broke."""
    match fault:
        case Fault.kill_worker:
            os.killpg(os.getpgrp(), signal.SIGKILL)
        case Fault.kill_process:
            os.kill(os.getpid(), signal.SIGKILL)
        case Fault.lose_database:
            drivers = [driver for driver, pid in list(_drivers.items()) if pid == os.getpid()]
            return sum(_break(c.fileno()) for c in drivers if hasattr(c, "fileno") and not is_lost(c))
        case Fault.lose_broker:
            return _lose_broker(Path(os.environ[VARIABLE]))
        case Fault.raise_error:
            raise FailPointError(f"fail point {point} of job {job_id}")
    time.sleep(60)  # until SIGKILL has arrived
    raise AssertionError("unreachable: SIGKILL ends every process")


# -- connections that break, as by a network that fails ----------------------------------------------------------------

#: By this signal a child asks its worker's parent to break its connections: no process can break another one's.
ASK = signal.SIGIO
#: Each connection, and the id of the process that opened it. A child inherits the sockets of its parent.
_opened: "WeakKeyDictionary[Any, int]" = WeakKeyDictionary()
_drivers: "WeakKeyDictionary[Any, int]" = WeakKeyDictionary()
_parent = 0


def _remember_connections(folder: Path) -> None:
    """Remember every connection that is opened from now on. Called in the worker's parent, which a child may ask."""
    global _parent
    _parent = os.getpid()
    for kind in (AmqpConnection, RedisConnection):
        _note_opened(kind)
    event.listen(Pool, "connect", _note_driver)
    signal.signal(ASK, lambda *_: _answer(folder))


def _note_driver(raw: Any, record: Any) -> None:
    if isinstance(raw, CursorOwner):  # the harness's own connection, or one that a job has borrowed
        _drivers.setdefault(unwrap(raw), os.getpid())


def _note_opened(kind: Any) -> None:
    make = kind.__init__

    def init(self: Any, *args: Any, **kwargs: Any) -> None:
        make(self, *args, **kwargs)
        _opened[self] = os.getpid()

    kind.__init__ = init


def _opened_here(kind: type) -> Iterator[Any]:
    """The connections of a driver that this process has opened itself."""
    return (opened for opened, pid in list(_opened.items()) if isinstance(opened, kind) and pid == os.getpid())


def _lose_broker(folder: Path) -> int:
    """Break the connections to the broker of this process and of the parent of its worker; returns how many."""
    broken = _break_broker()
    if os.getppid() != _parent:
        return broken
    ask, answer = (folder / f"broker-{os.getpid()}.{end}" for end in ("ask", "answer"))
    answer.unlink(missing_ok=True)
    ask.touch()
    os.kill(_parent, ASK)
    for _ in range(200):
        if answer.exists():
            return broken + int(answer.read_text())
        time.sleep(0.02)
    return broken


def _answer(folder: Path) -> None:
    """In the parent: break its connections to the broker, as its children have asked."""
    asked = [*folder.glob("*.ask")]
    broken = _break_broker() if asked else 0
    for ask in asked:
        ask.unlink()
        draft = ask.with_suffix(".draft")
        draft.write_text(str(broken))
        draft.rename(ask.with_suffix(".answer"))


def _break_broker() -> int:
    url = str(current_app.conf.broker_write_url or current_app.conf.broker_url or "")
    if url.startswith(("redis", "valkey")):
        parts = parse_url(url)
        # A result backend may live on the same server; it is another database, and stays.
        where = (parts["port"] or 6379, str(parts["virtual_host"] or 0))
        ours = [c for c in _opened_here(RedisConnection) if (getattr(c, "port", None), str(c.db)) == where]
        return sum(_break(c._sock.fileno()) for c in ours if c._sock is not None)
    transports = [c._transport for c in _opened_here(AmqpConnection)]
    return sum(_break(t.sock.fileno()) for t in transports if t is not None and t.sock is not None)


def _break(descriptor: int) -> int:
    """Shut down the socket under a driver, which notices at its next use. Returns 1 where it was still open, else 0."""
    if descriptor < 0:
        return 0
    try:
        with socket.socket(fileno=os.dup(descriptor)) as sock:
            sock.shutdown(socket.SHUT_RDWR)
    except OSError:
        return 0
    return 1
