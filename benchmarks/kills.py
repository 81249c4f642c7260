"""Count the plain tasks that run twice when a worker is killed in a backlog, with the README's line and without."""

import random
import re
import statistics
import time

import click
from redis import Redis

from benchmarks.apps.common import EARLY
from benchmarks.processes import Spec
from benchmarks.servers import Stage, prepared
from benchmarks.variants import Variant

#: The number of one-INSERT tasks that wait before each kill. The worker is killed between these shares of them.
BACKLOG = 600
KILL_BETWEEN = (0.2, 0.5)


def count_repeats(spec: Spec, stage: Stage, concurrency: int, share: float) -> int:
    """Kill a whole worker, and count the tasks that have written their row but will be delivered again."""
    variant = Variant(spec, stage, concurrency)
    try:
        variant.worker.await_ready()
        variant.consume(False)
        stage.sql.rows("TRUNCATE bench.ledger")
        for number in range(BACKLOG):
            variant.delay(account_id=number, points=50, sent=time.time())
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
@click.option("--kills", type=click.IntRange(1, 1000), default=20, show_default=True, help="Kills of each worker.")
@click.option("--concurrency", type=click.IntRange(1, 64), default=2, show_default=True, help="Processes per worker.")
def main(kills: int, concurrency: int) -> None:
    shares = random.Random(0)
    repeats: dict[str, list[int]] = {"unfenced": [], "line": []}
    with prepared("redis") as stage:
        for _ in range(kills):
            share = shares.uniform(*KILL_BETWEEN)
            for kind, counts in repeats.items():
                counts.append(count_repeats(Spec(kind, EARLY), stage, concurrency, share))
    for title, counts in zip(("Plain Celery", "With the line"), repeats.values(), strict=True):
        click.echo(f"{title}: {statistics.mean(counts):.2f} tasks run again per kill, and at most {max(counts)}")


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.kills")
