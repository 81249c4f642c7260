"""Measure what `limits=` costs, and how fully a backlog uses a limit, with the workers of the limits campaign."""

import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import click

from benchmarks.page import Figure
from benchmarks.recording import Recording, results_option
from benchmarks.report import BROKERS
from benchmarks.servers import Sql
from benchmarks.stats import median
from tests.campaigns.limits import measures
from tests.campaigns.limits.cluster import Cluster
from tests.campaigns.limits.plan import SHORT, Plan
from tests.campaigns.runner.command import Run
from tests.campaigns.runner.rig import Rig
from tests.rigs.servers import Servers, end_on_sigterm

COLUMNS = BROKERS | {"postgresql": "`harness://`"}


def measure_cost(cluster: Cluster, plan: Plan, column: str) -> Iterator[Figure]:
    rates = measures.measure_rates(cluster, plan)
    for kind in ("concurrency", "rate"):
        ratio = median([limited / free for limited, free in zip(rates[kind], rates["none"], strict=True)])
        row = f"Throughput under a {kind} limit that is never reached, relative to no limit"
        yield Figure("Measure", row, column, str(ratio), details={"rounds": ratio.rounds})


def measure_use(cluster: Cluster, plan: Plan, column: str) -> Iterator[Figure]:
    for use in measures.use_under_backlog(cluster, plan):
        yield Figure("Measure", use.name.capitalize(), column, f"{use.value:.0%}", details={"rounds": 1})


def measure_broker(servers: Servers, broker: str, plan: Plan, recording: Recording) -> None:
    """Run each measurement on a database and workers of its own."""
    for measure, workers, processes in ((measure_cost, 1, 2), (measure_use, 3, 4)):
        with (
            tempfile.TemporaryDirectory(prefix="harness-bench-") as folder,
            Rig(Run(servers, broker, Path(folder)), private_broker=False, fsync="on") as rig,
            closing(Sql(rig.database)) as sql,
        ):
            recording.note_server(sql)
            cluster = Cluster(
                rig.database, rig.broker.url, Path(folder), workers, processes, worker_prefetch_multiplier=4
            )
            with closing(cluster):
                cluster.start()
                recording.add(measure(cluster, plan, COLUMNS[broker]))


@click.command(context_settings={"help_option_names": ["-h", "--help"]}, help=__doc__)
@click.option("--broker", type=click.Choice([*COLUMNS]), help="Use only this broker.")
@click.option("--quick", is_flag=True, help="Use fewer rounds and jobs.")
@results_option
def main(broker: str | None, quick: bool, results: Path | None) -> None:
    end_on_sigterm()
    recording = Recording("limits", results)
    with closing(Servers()) as servers:
        for name in [broker] if broker else COLUMNS:
            measure_broker(servers, name, SHORT if quick else Plan(), recording)
    recording.finish()


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.limits")
