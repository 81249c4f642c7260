"""Measure the throughput and connections of jobs that wait half a second for another service."""

import statistics
import threading
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import click

from benchmarks.apps.common import CREDITS
from benchmarks.apps.waiting import RECIPE
from benchmarks.page import Figure
from benchmarks.peers.workers import Peer
from benchmarks.processes import Spec, resolve_revision
from benchmarks.recording import Recording, results_option
from benchmarks.rounds import Rounds, Turn, in_turn, ratio
from benchmarks.servers import Sql, Stage, prepared
from benchmarks.variants import Contender, waiting
from tests.rigs.servers import end_on_sigterm


class Row(NamedTuple):
    """A contender. `kind` is one of `benchmarks.apps.KINDS`, and a slow one gets only a `share` of the jobs."""

    title: str
    kind: str = ""
    pool: str = "threads"
    share: float = 1.0
    #: Whether its engine has the pool that the manual recommends.
    has_recipe: bool = False

    @property
    def baseline(self) -> str:
        return RECIPE_BASELINE if self.has_recipe else BASELINE

    def build_spec(self, *, is_far: bool) -> Spec:
        """Return its worker's configuration. The setup includes the pool, so that each worker has its own name."""
        setup = ["far" if is_far else "local", self.pool, RECIPE if self.has_recipe else "default"]
        return Spec(self.kind, "_".join(setup), pool=self.pool)


BASELINE = "plain"
RECIPE_BASELINE = "plain-recipe"
PEER = "procrastinate"
ROWS = {
    BASELINE: Row("Plain Celery on threads", "waiting_task"),
    PEER: Row("Procrastinate"),
    "gevent": Row("`atomic=False` on gevent", "waiting_not_atomic", "gevent"),
    "threads": Row("`atomic=False` on threads", "waiting_not_atomic"),
    "async": Row("`async def`, `atomic=False`, on threads", "waiting_async_not_atomic"),
    "async-atomic": Row("`async def` on threads", "waiting_async_job"),
    "atomic": Row("A default job on threads", "waiting_job", share=0.15),
    RECIPE_BASELINE: Row("Plain Celery on threads, `pool_size=15, max_overflow=0`", "waiting_task", has_recipe=True),
    "recipe": Row("`atomic=False` on threads, `pool_size=15, max_overflow=0`", "waiting_not_atomic", has_recipe=True),
    "async-recipe": Row(
        "`async def`, `atomic=False`, on threads, `pool_size=100`", "waiting_async_not_atomic", has_recipe=True
    ),
}
#: Seconds between counts of the connections.
INTERVAL = 0.05


class WaitingPeer(Peer):
    def send(self, jobs: int) -> None:
        self.send_backlog("send-waiting", str(jobs))


@contextmanager
def count_connections(stage: Stage) -> Iterator[dict[str, int]]:
    """Record the peak number of connections of each application name during the block."""
    peaks: dict[str, int] = defaultdict(int)
    ended = threading.Event()

    def count() -> None:
        with closing(Sql(stage.postgres.url)) as sql:
            while not ended.wait(INTERVAL):
                for name, number in sql.rows("SELECT application_name, count(*) FROM pg_stat_activity GROUP BY 1"):
                    peaks[name] = max(peaks[name], number)

    with ThreadPoolExecutor(1) as thread:
        counting = thread.submit(count)
        try:
            yield peaks
        finally:
            ended.set()
        counting.result()


@contextmanager
def start(
    stage: Stage, rows: list[str], concurrency: int, revision: str, *, is_far: bool
) -> Iterator[dict[str, Contender]]:
    """Start a worker for each row. A row of the harness gets a second one, `row@revision`, if there is a revision."""
    specs = {name: ROWS[name].build_spec(is_far=is_far) for name in rows if name != PEER}
    if revision:
        ours = [name for name in specs if name != ROWS[name].baseline]
        specs |= {f"{name}@{revision}": specs[name]._replace(revision=revision) for name in ours}
    with waiting(specs.values(), stage, concurrency) as variants, ExitStack() as stack:
        for variant in variants:
            variant.workload = "waiting"
        contenders: dict[str, Contender] = dict(zip(specs, variants, strict=True))
        if PEER in rows:
            contenders[PEER] = peer = WaitingPeer(PEER, stage, processes=1)
            stack.callback(peer.stop)
            peer.concurrency = concurrency
            peer.start()
        yield contenders


def check_effects(stage: Stage, contenders: dict[str, Contender]) -> None:
    """Raise RuntimeError unless each job wrote one row and succeeded. Call after the workers have stopped."""
    sent = sum(contender.jobs_done for contender in contenders.values())
    rows = stage.sql.value("SELECT last_value FROM bench.ledger_id_seq")  # each round empties the table
    failed = stage.sql.value(
        "SELECT count(*) FROM core.processed_jobs WHERE state <> 'done' AND consumer LIKE %s", f"%/{CREDITS[0]}"
    )
    if rows != sent or failed:
        raise RuntimeError(f"{sent} jobs wrote {rows} rows, and {failed} of them are dead or wait for a retry")


def describe(name: str, rounds: Rounds, peaks: dict[str, int], revision: str) -> Iterator[Figure]:
    """Yield the figures of one row."""
    title = ROWS[name].title
    yield Figure("Worker", title, "Jobs per second", f"{statistics.median(each[name].rate for each in rounds):.0f}")
    if name != (baseline := ROWS[name].baseline):
        yield Figure("Worker", title, "Relative to plain Celery", str(ratio(rounds, name, baseline)))
    yield Figure("Worker", title, "Peak connections", str(peaks[name]))
    if name != PEER:
        seconds = statistics.median(each[name].parent for each in rounds)
        yield Figure("Worker", title, "Worker's CPU per job", f"{seconds * 1000:.1f} ms", published=False)
    if (earlier := f"{name}@{revision}") in peaks:
        yield Figure("Worker", title, f"Relative to {revision}", str(ratio(rounds, name, earlier)), published=False)
        yield Figure("Worker", title, f"Connections of {revision}", str(peaks[earlier]), published=False)


@click.command(context_settings={"help_option_names": ["-h", "--help"], "show_default": True}, help=__doc__)
@click.option("--row", "chosen", multiple=True, type=click.Choice([*ROWS]), help="Measure only this row. Repeatable.")
@click.option("--rounds", default=3, type=click.IntRange(1), help="Paired rounds.")
@click.option("--jobs", default=1000, type=click.IntRange(20), help="Jobs per round.")
@click.option("--concurrency", default=100, type=click.IntRange(1, 100), help="Jobs that each worker runs at once.")
@click.option("--revision", default="", callback=resolve_revision, help="Also compare with this commit's harness.")
@click.option("--far", is_flag=True, help="Add 5 ms of latency to PostgreSQL, and leave out Procrastinate.")
@results_option
def main(
    chosen: tuple[str, ...], rounds: int, jobs: int, concurrency: int, revision: str, far: bool, results: Path | None
) -> None:
    if far and results:
        raise click.UsageError("The figures of --far are not published. Omit --results.")
    end_on_sigterm()
    recording = Recording("waiting", results, rounds)
    wanted = {name for name in chosen or ROWS if not (far and name == PEER)}
    wanted |= {ROWS[name].baseline for name in wanted}
    rows = [name for name in ROWS if name in wanted]
    # All workers stay up between their turns, and none may be short of connections because of another.
    with prepared("redis", max_connections="900") as stage:
        recording.note_server(stage.sql)
        with start(stage, rows, concurrency, revision, is_far=far) as contenders, count_connections(stage) as counted:
            turns = [
                Turn(name, contender, max(20, round(jobs * ROWS[name.partition("@")[0]].share)))
                for name, contender in contenders.items()
            ]
            samples = in_turn(turns, rounds)
        check_effects(stage, contenders)
    peaks = {name: counted[contender.name] for name, contender in contenders.items()}
    for name in rows:
        recording.add(describe(name, samples, peaks, revision))
    recording.finish()


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.waiting")
