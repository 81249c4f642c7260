"""Run all cases in isolated parallel lanes, on each broker, with and without the harness."""

from __future__ import annotations

import contextlib
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path
from queue import Empty, Queue
from typing import Any

from tests.campaigns.failures.case import SIDES, Case
from tests.campaigns.failures.count import Counter, Row
from tests.campaigns.failures.rig import QUEUE, Rig
from tests.rigs.servers import Servers
from tests.rigs.workers import until

#: The maximum number of cases that share a worker.
MAX_CASES_PER_WORKER = 8


@dataclass(frozen=True)
class Lane:
    """Cases that run sequentially on one rig."""

    side: str
    broker: str
    cases: tuple[Case, ...]


def lanes(
    cases: Sequence[Case],
    brokers: Iterable[str],
    sides: Iterable[str] = SIDES,
    has: Callable[[Case, str, str], bool] = lambda case, side, broker: False,
) -> list[Lane]:
    """Group cases into lanes, slowest first. Skip those for which `has(case, side, broker)` is true."""
    made = []
    for broker in brokers:
        for side in sides:
            mine = [case for case in cases if broker in case.brokers and not has(case, side, broker)]
            sharing = [case for case in mine if case.shares]
            made += [Lane(side, broker, (case,)) for case in mine if not case.shares]
            made += [
                Lane(side, broker, tuple(sharing[n : n + MAX_CASES_PER_WORKER]))
                for n in range(0, len(sharing), MAX_CASES_PER_WORKER)
            ]
    return sorted(made, key=lambda lane: (-sum(len(case.own) for case in lane.cases), -len(lane.cases)))


class MainThread:
    """Runs calls on the main thread, because a server exits with the thread that started it."""

    def __init__(self) -> None:
        self._todo: Queue[tuple[Callable[[], Any], Future[Any]]] = Queue()

    def do(self, what: Callable[[], Any]) -> Any:
        """Run `what` on the main thread and return its result. Call this from another thread."""
        future: Future[Any] = Future()
        self._todo.put((what, future))
        return future.result(180)

    def serve(self, until: Callable[[], bool]) -> None:
        """Run queued calls until `until` returns true. Call this on the main thread."""
        while not until():
            try:
                what, future = self._todo.get(timeout=0.2)
            except Empty:
                continue
            try:
                future.set_result(what())
            except BaseException as error:
                future.set_exception(error)


def run(
    todo: Sequence[Lane], servers: Servers, folder: Path, side_by_side: int, on_row: Callable[[Row], None]
) -> list[Row]:
    """Run every lane, calling `on_row` with each row."""
    main = MainThread()

    def drive(number: int, lane: Lane) -> list[Row]:
        return list(_run(lane, servers, folder / f"lane{number}", main, on_row))

    threads = ThreadPoolExecutor(side_by_side)
    try:
        running = [threads.submit(drive, number, lane) for number, lane in enumerate(todo)]
        main.serve(lambda: not wait(running, timeout=0).not_done)
    finally:
        threads.shutdown(wait=False, cancel_futures=True)  # on interrupt, skip the lanes that have not started
    return [row for lane in running for row in lane.result()]


def _run(lane: Lane, servers: Servers, folder: Path, main: MainThread, on_row: Callable[[Row], None]) -> Iterator[Row]:
    rig: Rig | None = None
    for case in lane.cases:
        try:
            if rig is None:
                rig = Rig(servers, lane.side, lane.broker, folder, case.own, main.do)
            row = run_case(rig, case)
        except Exception as error:
            traceback.print_exc()
            row = Row(case, lane.side, lane.broker, sent=case.sent, fault=f"not run: {error!r}"[:300])
            if rig is not None:
                rig.stop_worker(kill=True)
                rig.purge()
        on_row(row)
        yield row
    if rig is not None:
        with contextlib.suppress(Exception):
            rig.close()


def run_case(rig: Rig, case: Case) -> Row:
    """Send the case's jobs, inject its fault, wait for completion and count the results."""
    rig.sent, rig.extra, rig.case = [], {}, case
    counter = Counter(rig, case)
    fault = ""
    if not case.starts:
        rig.start_worker(case)
    try:
        if case.before is not None:
            case.before(rig)
        for one in case.send:
            rig.send(one, case.enqueue)
        try:
            if case.inject is not None:
                case.inject(rig)
            ended_well = counter.wait_for_harness() if rig.harness else counter.wait_for_plain()
        except AssertionError as error:
            fault, ended_well = str(error)[:200], False
    finally:
        if case.after is not None:
            with contextlib.suppress(Exception):
                case.after(rig)
    worker_ended = rig.worker is not None and not rig.worker.alive
    clean = case.shares and not worker_ended and not fault and (ended_well or _is_reusable(rig))
    if not clean:
        rig.stop_worker(kill=not rig.harness)
        until(lambda: not rig.has_consumer(), 60, "the broker has requeued the unacknowledged messages")
    left = _left(rig)
    if rig.harness and ended_well and left and not case.starts:
        # Every job has its outcome already. These are duplicates, which must change nothing.
        rig.start_worker(case)
        counter.wait_for_harness()
        counter.is_quiet()
        rig.stop_worker()
        left = _left(rig)
    if rig.harness and left and not fault:
        fault = f"{left} messages remain in the broker"
    row = counter.row(left, worker_ended, fault)
    if not clean:
        rig.purge()
    if not clean or row.waiting:
        with contextlib.suppress(Exception):
            rig.state.sql("DELETE FROM core.inbox")
    return row


def _is_reusable(rig: Rig) -> bool:
    """Return whether a plain Celery worker holds no messages and can be reused for the next case."""
    try:
        return not rig.harness and rig.held() == 0
    except Exception:
        return False


def _left(rig: Rig) -> int:
    """Count the messages in every queue that the case sends to."""
    return sum(map(rig.left, {QUEUE, *(one.options.get("queue", QUEUE) for one in rig.case.send)}))
