"""The individual measurements. All times are in seconds."""

import io
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass
from functools import partial
from typing import Any

from celery import Celery
from celery.bin.base import CLIContext
from sqlalchemy import event

from benchmarks.apps.ledger import LEDGER
from benchmarks.scale.filling import WEEK
from benchmarks.stats import Median, median
from harness import Harness
from harness.core.ids import uuid7
from harness.db.database import Database
from harness.maintenance.prune import prune
from harness.ops.cli.main import harness as commands
from harness.ops.periodic.actions import PRUNERS
from harness.outcomes.outcome import Events
from harness.store.fence import FenceState, Key
from harness.worker.sidecars.relay import build_relay
from tests.rigs.dead_letters import Place

BATCHES, JOBS = 15, 200
SENT = 5000


@dataclass(frozen=True)
class Job:
    """The duration of a job's transaction, and its median ratio to the same transaction on the small table."""

    milliseconds: float
    ratio: Median


@dataclass(frozen=True)
class PruneTiming:
    """The fences deleted by one prune, its duration and the duration of its longest statement."""

    fences: int
    seconds: float
    longest: float


def job(small: Place, large: Place, services: int, batches: int = BATCHES) -> Job:
    """Time a worker's transaction (BEGIN with the fence, one insert, COMMIT), alternating between the databases."""
    for place in (small, large):
        _jobs(place, services)
    pairs = []
    for number in range(batches):
        turn = [small, large] if number % 2 else [large, small]
        took = {id(place): _jobs(place, services) for place in turn}
        pairs.append((took[id(small)], took[id(large)]))
    return Job(statistics.median(b for _, b in pairs) / JOBS * 1000, median([b / a for a, b in pairs]))


def _jobs(place: Place, services: int) -> float:
    begun = time.monotonic()
    for number in range(JOBS):
        key = Key(uuid7(), f"service-{number % services}/pay")
        with place.database.begin("attempt") as session:
            assert place.store.fence.take(session, key, FenceState.DONE, relayed=False, digest=bytes(32))
            session.execute(LEDGER, {"account_id": 7, "points": 50, "sent": 1.0})
    return time.monotonic() - begun


def pruned(place: Place, service: str) -> PruneTiming:
    """Time the hourly prune of one service."""
    with _longest(place.database) as statements:
        begun = time.monotonic()
        counts = prune(place.database, place.store, service, WEEK, 90 * 86_400, Events(), PRUNERS)
        took = time.monotonic() - begun
    assert not counts["failed"], counts
    return PruneTiming(counts["fences"], took, max(statements))


@contextmanager
def _longest(database: Database) -> Iterator[list[float]]:
    """Record the duration of each statement in the block."""
    took: list[float] = []

    def before(*_: Any) -> None:
        took.append(-time.monotonic())

    def after(*_: Any) -> None:
        took[-1] += time.monotonic()

    event.listen(database.engine, "before_cursor_execute", before)
    event.listen(database.engine, "after_cursor_execute", after)
    try:
        yield took
    finally:
        event.remove(database.engine, "before_cursor_execute", before)
        event.remove(database.engine, "after_cursor_execute", after)


def _harness(place: Place, broker: str, service: str) -> Harness:
    app = Celery(service, broker=broker, set_as_current=False)
    made = Harness(app, database_url=place.url, sentry=False)

    def pay(account: int) -> None: ...

    made.job(name="pay", shared=False, effects="none")(pay)
    return made


@dataclass(frozen=True)
class RelayTiming:
    """The duration of an idle relay's poll, and a busy relay's rows per second."""

    idle: float
    per_second: float


def relayed(place: Place, broker: str, service: str) -> RelayTiming:
    """Publish up to `SENT` rows of one service while every service has due rows."""
    harness, idle = _harness(place, broker, service), _harness(place, broker, "nobody")
    try:
        waits = _median(build_relay(idle).step)
        relay = build_relay(harness)
        relay.step()  # opens the connections
        begun, sent = time.monotonic(), 0
        while sent < SENT and (found := relay.step()):
            sent += found
        return RelayTiming(waits, sent / (time.monotonic() - begun))
    finally:
        harness.close()
        idle.close()


def time_commands(place: Place, broker: str, service: str, lines: tuple[str, ...]) -> dict[str, float]:
    """Time each command, excluding process startup."""
    harness = _harness(place, broker, service)
    try:
        return {line: _median(partial(_command, harness, line)) for line in lines}
    finally:
        harness.close()


def _command(harness: Harness, line: str) -> None:
    context = CLIContext(app=harness.app, no_color=True, workdir=None)
    with redirect_stdout(io.StringIO()):
        commands.main(line.split(), obj=context, standalone_mode=False)


def _median(run: Callable[[], object], times: int = 5) -> float:
    run()
    took = []
    for _ in range(times):
        begun = time.monotonic()
        run()
        took.append(time.monotonic() - begun)
    return statistics.median(took)
