"""Count the statements, fresh plans and buffers of each step of a message on `harness://`. No worker runs."""

import json
import statistics
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import click
from celery import Celery, group

from benchmarks.counts import RECORD
from benchmarks.servers import Sql
from harness import Harness
from harness.dev.postgres import Postgres
from harness.relay.feeds import Lease
from harness.schema.migrations import upgrade
from harness.transport.feed import Feed, Settlement
from harness.transport.timing import Timing

#: The entry of counts.json.
NAME = "harness://"
SERVICE = "counts"
QUEUE = "celery"
SETTINGS = {
    "shared_preload_libraries": "pg_stat_statements",
    "pg_stat_statements.track": "all",
    "pg_stat_statements.track_planning": "on",
    "autovacuum": "off",
}
#: Only a plan that reads a table is dear. A notification is left out, because it depends on the time since the last.
_TOTALS = r"""
    SELECT sum(calls) FILTER (WHERE toplevel), sum(plans) FILTER (WHERE query ~ 'core\.(inbox|pauses|processed_jobs)'),
        sum(shared_blks_hit + shared_blks_read) FILTER (WHERE toplevel)
    FROM pg_stat_statements WHERE query !~ 'pg_stat_statements|pg_notify'"""
Counts = dict[str, int]


class Bench:
    """A producer and a feed in this process, which do one step at a time."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.sql = Sql(url)
        self.app = Celery(SERVICE, broker="harness://", set_as_current=False)
        self.harness = Harness(self.app, database_url=url)
        self.task = self.app.task(name="task", shared=False)(_do_nothing)
        self.job = self.harness.job(name="job", shared=False, effects="none")(_do_nothing)
        self.leases: list[Lease] = []
        self.feed = Feed(self.harness, lambda lease, *_: self.leases.append(lease), lambda message: None)
        self.feed.queues = frozenset([QUEUE])
        self.feed.keep_alive()

    def close(self) -> None:
        self.app.close()
        self.harness.close()
        self.sql.close()

    def measure(self, rounds: int = 5) -> dict[str, Counts]:
        """Return the median counts of each step. An extra round opens the connection and makes the plans."""
        samples = [dict(self._run_round()) for _ in range(rounds + 1)][1:]
        return {
            step: {name: statistics.median_low(sample[step][name] for sample in samples) for name in counts}
            for step, counts in samples[0].items()
        }

    def _run_round(self) -> Iterator[tuple[str, Counts]]:
        yield "poll", self.count(self._lease)
        yield "send a task", self.count(self.task.delay)
        yield "lease a task", self.count(self._lease)
        yield "acknowledge early", self.count(lambda: self.feed.delete_now(self.leases))
        self._acknowledge()
        self.task.delay()
        self._lease()
        yield "acknowledge late", self.count(self._acknowledge)
        yield "send a job", self.count(self.job.delay)
        yield "lease a job", self.count(self._lease)
        self.sql.rows("DELETE FROM core.inbox WHERE id = %s", self.leases[0].id)  # as its run would
        self._acknowledge()
        yield "send a group of 20", self.count(group(self.task.s() for _ in range(20)).delay)
        self._lease()
        self._acknowledge()

    def _lease(self) -> None:
        self.feed.timing = Timing()  # so that it does not rest
        self.feed.notify()
        self.feed.lease(1.0)

    def _acknowledge(self) -> None:
        while self.leases:
            self.feed.let_go(self.leases.pop(), Settlement.acknowledged)
        self.feed.settle()

    def count(self, step: Callable[[], object]) -> Counts:
        self.sql.rows("SELECT pg_stat_statements_reset()")
        step()
        [totals] = self.sql.rows(_TOTALS)
        return {name: int(total or 0) for name, total in zip(("statements", "plans", "buffers"), totals, strict=True)}


def _do_nothing() -> None:
    pass


@contextmanager
def start_server(folder: Path) -> Iterator[str]:
    """Start a PostgreSQL that counts, and yield the URL of its migrated database."""
    with Postgres(folder, settings=SETTINGS, fsync=False) as postgres:
        upgrade(postgres.url)
        with closing(Sql(postgres.url)) as sql:
            sql.rows("CREATE EXTENSION pg_stat_statements")
        yield postgres.url


@click.command(context_settings={"help_option_names": ["-h", "--help"]}, help=__doc__)
@click.option("--record", is_flag=True, help="Update benchmarks/counts.json, which a test compares with.")
def main(record: bool) -> None:
    with (
        tempfile.TemporaryDirectory(prefix="harness-bench-") as folder,
        start_server(Path(folder) / "postgres") as url,
        closing(Bench(url)) as bench,
    ):
        steps = bench.measure()
    click.echo("| step | statements | fresh plans | buffers |\n" + "| --- " * 4 + "|")
    for step, counts in steps.items():
        click.echo(f"| {step} | {' | '.join(map(str, counts.values()))} |")
    if record:
        RECORD.write_text(json.dumps(json.loads(RECORD.read_text()) | {NAME: steps}, indent=1) + "\n")


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.transport_counts")
