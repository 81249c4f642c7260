"""Measure a job, or a request that enqueues one, beside plain Celery over the same link to PostgreSQL."""

import asyncio
import os
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

from celery import Task
from sqlalchemy import create_engine, make_url
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from benchmarks.apps import coroutines, install
from benchmarks.apps.common import CREDITS, create_app
from benchmarks.apps.ledger import write
from benchmarks.processes import Spec
from benchmarks.rounds import ROUNDS, Turn, choose_rounds, in_turn, ratio
from benchmarks.servers import Stage, prepared
from benchmarks.stats import Median, median
from benchmarks.variants import Variant, candidates, waiting
from harness import Harness
from harness.transaction.notify import NOTIFY_INTERVAL
from tests.rigs.link import Link, linked

#: Seconds that data takes in each direction, and microseconds that PostgreSQL adds to each flush of its WAL.
ONE_WAY = 0.001
COMMIT_DELAY = 2000
#: The jobs or requests whose round trips are counted.
COUNTED = 20
SETUP = "distant"
_CREDIT = (7, 50, 0.0)


class Size(NamedTuple):
    """The rounds, the jobs and requests of each, and the prefetch multipliers that plain Celery runs with.

    Without `rounds`, each row has its default.
    """

    rounds: int | None
    jobs: int
    requests: int
    prefetches: tuple[int, ...]


class Row(NamedTuple):
    """A kind of job beside a kind of plain task. `is_quoted` says whether the project's README quotes the ratio."""

    title: str
    job: str
    task: str
    is_quoted: bool = False


class Comparison(NamedTuple):
    """The harness's rate relative to plain Celery's, and the round trips of each."""

    ratio: Median
    round_trips: float
    plain_round_trips: float


class Updating(Variant):
    """A worker whose jobs each update a ledger row of their own."""

    def send(self, jobs: int) -> None:
        # Negative IDs leave the sequence's to the requests.
        self.sql.rows("INSERT INTO bench.ledger SELECT -n, 7, 0, 0 FROM generate_series(1, %s) n", jobs)
        for number in range(1, jobs + 1):
            self.delay(account_id=-number, points=50, sent=0.0)

    def count_effects(self) -> int:
        return int(self.sql.value("SELECT count(*) FROM bench.ledger WHERE points = 50"))


@contextmanager
def distant() -> Iterator[tuple[Stage, Link]]:
    """Start the servers, and export the URL of the slow link to PostgreSQL."""
    with (
        prepared("redis", commit_delay=str(COMMIT_DELAY), commit_siblings="0") as stage,
        linked(stage.postgres.url, b"ledger", ONE_WAY) as link,
    ):
        os.environ["BENCH_DISTANT_URL"] = link.url
        yield stage, link


def compare_jobs(stage: Stage, link: Link, size: Size, rows: Sequence[Row]) -> list[Comparison]:
    """Measure these rows in the same rounds, each against its task's best prefetch multiplier.

    Every multiplier runs in the first rounds, and only the best one in any further rounds.
    """
    total = choose_rounds(size.rounds, is_quoted=any(row.is_quoted for row in rows))
    jobs = {row.job: Spec(row.job, SETUP) for row in rows}
    tasks = {row.task: candidates(row.task, SETUP, size.prefetches) for row in rows}
    specs = [*jobs.values(), *(spec for each in tasks.values() for spec in each)]
    with waiting(specs, stage, concurrency=2, variant=Updating) as variants:
        turns = {variant.spec: Turn(variant.name, variant, size.jobs) for variant in variants}
        rounds = in_turn([*turns.values()], min(total, ROUNDS))
        best = {
            task: max(each, key=lambda spec: statistics.median(samples[spec.name].rate for samples in rounds))
            for task, each in tasks.items()
        }
        compared = [*jobs.values(), *best.values()]
        if total > ROUNDS:
            rounds += in_turn([turns[spec] for spec in compared], total - ROUNDS)
        trips = {spec.kind: _count(link, turns[spec].contender.work_off) for spec in compared}
    return [
        Comparison(ratio(rounds, jobs[row.job].name, best[row.task].name), trips[row.job], trips[row.task])
        for row in rows
    ]


def compare_request(link: Link, size: Size, *, is_async: bool) -> Comparison:
    """Compare a request that inserts a row and enqueues a job with one that commits the row and calls `.delay()`."""
    with ExitStack() as stack:
        app, plain_app = (stack.enter_context(create_app(f"request_{name}")) for name in ("job", "plain"))
        install("unfenced", plain_app)
        build = _build_async_requests if is_async else _build_requests
        harness = Harness(app)
        stack.callback(harness.close)
        job = harness.job(name=CREDITS[0], shared=False)(write)
        ours, plain = build(stack, link.url, harness, job, plain_app.tasks[CREDITS[0]])
        for request in (ours, plain):
            _time(request, COUNTED)  # connects, and prepares the statements
        ratios = []
        for number in range(size.rounds or ROUNDS):
            order = (ours, plain) if number % 2 else (plain, ours)
            seconds = {request: _time(request, size.requests) for request in order}
            ratios.append(seconds[plain] / seconds[ours])
        return Comparison(median(ratios), _count(link, partial(_time, ours)), _count(link, partial(_time, plain)))


Request = Callable[[], object]


def _build_requests(stack: ExitStack, url: str, harness: Harness, job: Any, task: Task) -> tuple[Request, Request]:
    engine = create_engine(make_url(url).set(drivername="postgresql+psycopg2"))
    stack.callback(engine.dispose)
    sessions = sessionmaker(engine)

    def enqueue() -> None:
        with sessions.begin() as session:
            write(session, *_CREDIT)
            harness.enqueue(session, job, *_CREDIT)

    def delay() -> None:
        with sessions.begin() as session:
            write(session, *_CREDIT)
        task.delay(*_CREDIT)

    return enqueue, delay


def _build_async_requests(
    stack: ExitStack, url: str, harness: Harness, job: Any, task: Task
) -> tuple[Request, Request]:
    runner = stack.enter_context(asyncio.Runner())
    engine = create_async_engine(make_url(url).set(drivername="postgresql+asyncpg"))
    stack.callback(lambda: runner.run(engine.dispose()))
    sessions = async_sessionmaker(engine)

    async def enqueue() -> None:
        async with sessions.begin() as session:
            await coroutines.write(session, *_CREDIT)
            await harness.enqueue(session, job, *_CREDIT)

    async def delay() -> None:
        async with sessions.begin() as session:
            await coroutines.write(session, *_CREDIT)
        task.delay(*_CREDIT)

    return lambda: runner.run(enqueue()), lambda: runner.run(delay())


def _time(request: Request, times: int) -> float:
    """Return the seconds that requests take. They are spaced out, so that each `enqueue` pays for its notification."""
    seconds = 0.0
    for _ in range(times):
        time.sleep(NOTIFY_INTERVAL)
        started = time.perf_counter()
        request()
        seconds += time.perf_counter() - started
    return seconds


def _count(link: Link, run: Callable[[int], object]) -> float:
    link.requests.clear()
    run(COUNTED)
    return len(link.requests) / COUNTED
