"""Run pairs of fail point and fault in parallel lanes."""

from __future__ import annotations

import contextlib
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from queue import Empty, SimpleQueue
from threading import Thread
from uuid import uuid4

from celery import Celery

from harness import Harness
from harness.testing.failpoints import Fault, arm
from tests.campaigns.crash_sweep.checks import InvariantMonitor
from tests.campaigns.crash_sweep.lane import Lane, Violation
from tests.campaigns.crash_sweep.plan import COMMANDS, MODES, REFUSED, Pair, expected_frame, get_scenario
from tests.campaigns.runner.brokers import get_broker
from tests.rigs.apps.adapters import get_adapter
from tests.rigs.servers import Servers, run_sql

#: Seconds allowed to reach a fail point, finish a job and acknowledge the last message.
FIRE_TIMEOUT, FINISH_TIMEOUT, ACK_TIMEOUT = 60.0, 90.0, 45.0


@dataclass
class Run:
    """One pair on one broker. `problem` is empty if all invariants held."""

    broker: str
    pair: Pair
    seconds: float = 0.0
    problem: str = ""
    jobs: tuple[str, ...] = ()
    log: Path | None = None

    @property
    def again(self) -> str:
        """The command that repeats this run."""
        return (
            f"python -m tests.campaigns.crash_sweep --adapter {get_adapter()} --broker {self.broker} --only {self.pair}"
        )


@dataclass
class Sweep:
    """The results of a sweep. `unfinished` holds the errors that belong to no single run."""

    runs: list[Run] = field(default_factory=list)
    unfinished: list[str] = field(default_factory=list)
    polls: int = 0

    @property
    def violated(self) -> int:
        return sum(bool(run.problem) for run in self.runs) + len(self.unfinished)


def sweep(
    servers: Servers,
    work: Iterable[tuple[str, Pair]],
    *,
    lanes: int,
    folder: Path,
    on_run: Callable[[Run], None] = lambda run: None,
    pgbouncer: bool = False,
) -> Sweep:
    """Run each (broker, pair) with `lanes` workers per broker. It starts servers, so call it on the main thread."""
    made = Sweep()
    database = servers.databases().make()
    second = _make_second_database(servers, database)
    queues: dict[str, SimpleQueue[Pair]] = {}
    for kind, pair in work:
        queues.setdefault(kind, SimpleQueue()).put(pair)
    watch = InvariantMonitor(database)
    all_lanes = [
        (
            kind,
            Lane(
                f"{kind}{number}",
                get_broker(kind)(servers).use(database),
                servers.redis_url(),
                database,
                second,
                folder / f"{kind}{number}",
                servers.own_pgbouncer(database).url if pgbouncer else "",
            ),
        )
        for kind, queue in queues.items()
        for number in range(min(lanes, queue.qsize()))
    ]
    with watch.running():
        threads = [Thread(target=_drive, args=(made, lane, kind, queues[kind], on_run)) for kind, lane in all_lanes]
        with _ended(lane for _, lane in all_lanes):
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
    made.polls = watch.polls
    _attribute_violations(made, watch.broken)
    servers.databases().drop(database)
    servers.databases().drop(second)
    return made


def _make_second_database(servers: Servers, database: str) -> str:
    url = servers.databases().make_empty()
    app = Celery(set_as_current=False)
    with contextlib.closing(Harness(app, database_url=database, once_databases=[url])) as harness:
        harness.migrate()
    run_sql(url, "CREATE TABLE parts (job_id text, part int)")
    return url


@contextlib.contextmanager
def _ended(lanes: Iterable[Lane]) -> Iterator[None]:
    try:
        yield
    finally:
        for lane in lanes:
            lane.close()


def _drive(made: Sweep, lane: Lane, kind: str, pairs: SimpleQueue[Pair], on_run: Callable[[Run], None]) -> None:
    try:
        lane.start()
        while True:
            try:
                pair = pairs.get_nowait()
            except Empty:
                break
            run = Run(kind, pair)
            made.runs.append(run)
            _run(lane, run)
            on_run(run)
        lane.stop()
    except BaseException as error:
        made.unfinished.append(f"{lane.name}: {type(error).__name__}: {error}")


def _run(lane: Lane, run: Run) -> None:
    offset = lane.log.stat().st_size
    began = time.monotonic()
    try:
        _once(lane, run)
    except Exception as error:
        where = "" if isinstance(error, Violation) else "\n" + traceback.format_exc(limit=-3)
        run.problem = f"{type(error).__name__}: {error}{where}"
        run.log = lane.folder / f"{run.pair}.log".replace(":", ".")
        with lane.log.open("rb") as log:
            log.seek(offset)
            run.log.write_bytes(log.read())
        for file in lane.points.glob("*.armed"):
            file.unlink()
    run.seconds = time.monotonic() - began


def applies(broker: str, pair: Pair) -> bool:
    """Return whether a pair is possible on a broker. Without one, none can be lost or refuse a message."""
    setups = get_scenario(pair).setup
    needs_broker = setups == REFUSED or Fault.lose_broker in {pair.fault, *(setup.fault for setup in setups)}
    return broker != "postgresql" or not needs_broker


def _once(lane: Lane, run: Run) -> None:
    pair, job = run.pair, uuid4().hex
    scenario = get_scenario(pair)
    if pair.fault in (Fault.lose_database, Fault.lose_broker):
        lane.warm()
    before = [arm(lane.points, point, fault, job) for point, fault, _ in scenario.setup]
    armed = arm(lane.points, pair.point, pair.fault, None if pair.point in COMMANDS else job)
    ends = scenario.drive(lane, job)
    run.jobs = tuple(ends)
    for one in (*before, armed):
        lane.until(lambda one=one: one.fired, FIRE_TIMEOUT, f"the job reaches {one.point} and triggers {one.fault}")
    for one_job, end in ends.items():
        lane.until(
            lambda j=one_job, e=end: lane.ended(j, e), FINISH_TIMEOUT, f"job {one_job} is {end}: {_seen(lane, one_job)}"
        )
    lane.until(lane.quiet, ACK_TIMEOUT, f"the last message is acknowledged; left: {lane.left()}")
    for one_job, end in ends.items():
        lane.check(one_job, end)
    if pair.fault in (Fault.lose_database, Fault.lose_broker) and not armed.broken:
        raise Violation("the fault found no open connection, so this run proves nothing")
    if pair.mode in MODES and expected_frame(pair) not in (lane.points / f"{job}.stack").read_text().split():
        raise Violation(f"the job was not run as {pair.mode!r} at the fault, so this run proves nothing")


def _seen(lane: Lane, job: str) -> str:
    state = lane.state
    return f"fence {state.fence(job)}, effects {state.effects(job)}, inbox row {state.inbox(job) is not None}"


def _attribute_violations(made: Sweep, broken: dict[str, str]) -> None:
    """Attribute each violation that the monitor found to its job's run."""
    by_job = {job: run for run in made.runs for job in run.jobs}
    for job, violation in broken.items():
        if (run := by_job.get(job)) is not None:
            run.problem = f"{run.problem}\nseen meanwhile: {violation}".strip()
        else:
            made.unfinished.append(f"seen meanwhile: {violation}")
