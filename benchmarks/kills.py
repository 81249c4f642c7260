"""Count the plain tasks that run twice when a worker is killed in a backlog, with tracking and without."""

import random
import re
import statistics
import time
from pathlib import Path

import click
from redis import Redis

from benchmarks.apps.common import EARLY
from benchmarks.page import Figure
from benchmarks.processes import Spec
from benchmarks.recording import Recording, results_option
from benchmarks.servers import Stage, prepared
from benchmarks.variants import Variant

#: The number of one-INSERT tasks that wait before each kill. The worker is killed between these shares of them.
BACKLOG = 600
KILL_BETWEEN = (0.2, 0.5)
CONCURRENCY = {"prefork": 2, "threads": 8, "solo": 1, "gevent": 50}
#: In every other backlog, each task also waits for this many seconds times the concurrency.
PAUSE = 0.002
TABLE = "Tasks that ran twice per kill"
COLUMNS = {"unfenced": "Plain Celery", "line": "Tracked"}


def count_repeats(spec: Spec, stage: Stage, concurrency: int, share: float, pause: float) -> int:
    """Kill a whole worker, and count the tasks that have written their row but will be delivered again."""
    variant = Variant(spec, stage, concurrency)
    try:
        variant.worker.await_ready()
        variant.consume(False)
        stage.sql.rows("TRUNCATE bench.ledger")
        for number in range(BACKLOG):
            variant.delay(account_id=number, points=50, sent=time.time(), pause=pause)
        variant.consume(True)
        variant.await_effects(int(BACKLOG * share))
        variant.worker.process.kill_all()
    finally:
        variant.stop()
    with Redis.from_url(stage.broker.url) as broker:
        unacknowledged = repr(broker.hvals("unacked"))
        broker.flushdb()
    redelivered = {int(number) for number in re.findall(r"account_id\W+(\d+)", unacknowledged)}
    return len(redelivered & {number for (number,) in stage.sql.rows("SELECT account_id FROM bench.ledger")})


@click.command(context_settings={"help_option_names": ["-h", "--help"]}, help=__doc__)
@click.option("--kills", type=click.IntRange(1, 1000), default=10, show_default=True, help="Kills of each worker.")
@click.option("--pool", "pools", type=click.Choice([*CONCURRENCY]), multiple=True, help="By default, every pool.")
@click.option("--concurrency", type=click.IntRange(1, 64), help="Tasks at once. By default, it depends on the pool.")
@results_option
def main(kills: int, pools: tuple[str, ...], concurrency: int | None, results: Path | None) -> None:
    shares = random.Random(0)
    recording = Recording("kills", results, kills)
    with prepared("redis") as stage:
        recording.note_server(stage.sql)
        for pool in pools or CONCURRENCY:
            size = concurrency or CONCURRENCY[pool]
            repeats: dict[str, list[int]] = {kind: [] for kind in COLUMNS}
            for number in range(kills):
                share, pause = shares.uniform(*KILL_BETWEEN), size * PAUSE if number % 2 else 0.0
                for kind, counts in repeats.items():
                    counts.append(count_repeats(Spec(kind, EARLY, pool=pool), stage, size, share, pause))
            cells = {"Kills": str(kills)}
            for kind, counts in repeats.items():
                cells[COLUMNS[kind]] = f"{statistics.mean(counts):.1f}, at most {max(counts)}"
            recording.add(Figure(TABLE, f"{pool}, concurrency {size}", name, value) for name, value in cells.items())
    recording.finish()


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.kills")
