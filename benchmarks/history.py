"""Measure the run history: disk, WAL and buffers with two million runs, and the throughput of tracked tasks."""

import argparse
import os
import sys
import time
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime, timedelta
from itertools import islice
from pathlib import Path

from celery import Celery

from benchmarks.page import Figure
from benchmarks.recording import RESULTS_HELP, Recording
from benchmarks.servers import Stage, prepared
from benchmarks.stats import median, quantile
from harness import Harness
from harness.dev.process import ProcessTree
from harness.features.history.queries import RunBatches, prune_history
from harness.features.history.values import RunFilter
from tests.features.history.sample import CHECKOUT, SERVICE, WEEK, fill, record, run, traffic

#: Runs per batch. A worker that finishes one run a second writes five at a time.
TOGETHER = 5
#: Batches between checkpoints, at that rate and PostgreSQL's default interval of five minutes.
BATCHES_PER_CHECKPOINT = 60
_UNPUBLISHED = ("estimated by `check`, bytes", "search by ID prefix, buffers")
_BUFFERS = """
    SELECT sum(pg_stat_get_xact_blocks_fetched(oid))::bigint FROM pg_class WHERE oid IN (
        SELECT unnest(ARRAY[c.oid, reltoastrelid, indexrelid]) FROM pg_class c
        JOIN pg_index ON indrelid IN (c.oid, reltoastrelid) WHERE c.oid = 'core.run_batches'::regclass
    )
"""


def measure_storage(stage: Stage, runs: int) -> dict[str, float]:
    """Return the bytes per run, and the buffers of each query, with a week of `runs`."""
    app = Celery(SERVICE, set_as_current=False)
    with closing(Harness(app, history=True, history_max_bytes=10**12, sentry=False)) as harness:
        fill(harness.database, runs, together=TOGETHER)
        record(harness.database, [run(CHECKOUT, WEEK - 600, arguments={"order_id": 4711})])
        stage.sql.rows("CHECKPOINT")  # VACUUM cannot mark pages as visible before the last commit is on disk
        stage.sql.rows("VACUUM ANALYZE core.run_batches")
        size = stage.sql.value("SELECT pg_total_relation_size('core.run_batches')")
        prefix = CHECKOUT[:13]
        return {
            "disk per run, bytes": size / runs,
            "estimated by `check`, bytes": stage.sql.value("SELECT sum(size) FROM core.run_batches") / runs,
            "search by ID, buffers": _count_buffers(harness, RunFilter(job_id=CHECKOUT), 1),
            "search by ID prefix, buffers": _count_buffers(harness, RunFilter(words=prefix, id_prefix=prefix), 1),
            "search by argument, buffers": _count_buffers(harness, RunFilter(words="order_id=4711"), 1),
            "newest 50 runs, buffers": _count_buffers(harness, RunFilter(), 50),
            "WAL per run with pruning, bytes": _measure_wal(stage, harness, min(runs // 10, 18_000)),
        }


def _count_buffers(harness: Harness, which: RunFilter, expected: int) -> float:
    with harness.database.begin() as session:
        before = session.connection().exec_driver_sql(_BUFFERS).scalar_one()
        found = list(islice(harness.store.get(RunBatches).scan(session, SERVICE, which), 50))
        assert len(found) == expected, found
        return float(session.connection().exec_driver_sql(_BUFFERS).scalar_one() - before)


def _measure_wal(stage: Stage, harness: Harness, runs: int) -> float:
    """Write runs a batch per transaction, prune as many, and vacuum after each, always starting from a checkpoint."""
    sql = stage.sql
    batches = runs // TOGETHER
    oldest_kept = sql.value("SELECT at FROM core.run_batches ORDER BY at OFFSET %s LIMIT 1", batches)
    new = traffic(runs, runs, first_order=900_000, end=datetime.now(UTC) + timedelta(seconds=runs))

    def write() -> None:
        for number in range(batches):
            if number % BATCHES_PER_CHECKPOINT == 0:
                sql.rows("CHECKPOINT")
            record(harness.database, islice(new, TOGETHER))

    def prune() -> None:
        ttl = (datetime.now(UTC) - oldest_kept).total_seconds()
        harness.settings = harness.settings.model_copy(update={"history_ttl": ttl})
        assert abs(prune_history(harness) - batches) <= 2

    def vacuum() -> None:
        sql.rows("VACUUM (INDEX_CLEANUP ON) core.run_batches")

    start = sql.value("SELECT pg_current_wal_insert_lsn()")
    steps: tuple[Callable[[], None], ...] = (write, vacuum, prune, vacuum)
    for step in steps:
        sql.rows("CHECKPOINT")
        step()
    return float(sql.value("SELECT pg_current_wal_insert_lsn() - %s::pg_lsn", start)) / runs


def measure_rate(stage: Stage, tasks: int, *, history: bool) -> float:
    """Return the tasks per second at which a new worker with two processes works off a backlog."""
    from benchmarks.apps.tracked import app  # it reads the servers' URLs on import

    sql = stage.sql
    sql.rows("TRUNCATE bench.ledger, core.run_batches")
    with app.producer_or_acquire() as producer:
        for number in range(tasks):
            arguments = {"account_id": number, "points": 50, "sent": time.time()}
            app.tasks["bench.credit"].apply_async(kwargs=arguments, producer=producer)
    command = [sys.executable, "-m", "celery", "-A", "benchmarks.apps.tracked", "worker", "-c", "2", "-l", "INFO"]
    command += ["--without-gossip", "--without-mingle"]
    environment = os.environ | {"BENCH_HISTORY": "1" if history else ""}
    worker = ProcessTree(command, folder=Path(__file__).parents[1], log=stage.folder / "worker.log", env=environment)
    try:
        while sql.value("SELECT coalesce(max(id), 0) - coalesce(min(id), 0) + 1 FROM bench.ledger") < tasks:
            assert worker.poll() is None, (stage.folder / "worker.log").read_text()[-2000:]
            time.sleep(0.25)
    finally:
        worker.end()
    assert bool(sql.value("SELECT count(*) FROM core.run_batches")) == history
    times = [at.timestamp() for (at,) in sql.rows("SELECT pg_xact_commit_timestamp(xmin) FROM bench.ledger")]
    return 0.9 * tasks / (quantile(times, 0.95) - quantile(times, 0.05))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.history", description=__doc__)
    parser.add_argument("--only", choices=("storage", "throughput"), help="measure only this part")
    parser.add_argument("--runs", type=int, default=2_000_000, help="stored runs (default: 2000000)")
    parser.add_argument("--tasks", type=int, default=2500, help="tasks per round (default: 2500)")
    parser.add_argument("--rounds", type=int, default=5, help="pairs of rounds (default: 5)")
    parser.add_argument("--results", type=Path, help=RESULTS_HELP)
    options = parser.parse_args()
    recording = Recording("history", options.results)
    with prepared("redis", autovacuum="off") as stage:
        recording.note_server(stage.sql)
        if options.only != "throughput":
            recording.add(
                Figure(f"With {options.runs:,} runs", name, "Result", f"{value:,.0f}", name not in _UNPUBLISHED)
                for name, value in measure_storage(stage, options.runs).items()
            )
        if options.only != "storage":
            ratios = []
            for number in range(options.rounds):
                order = (True, False) if number % 2 else (False, True)
                rates = {history: measure_rate(stage, options.tasks, history=history) for history in order}
                print(f"tasks per second: {rates[True]:.0f} with the history, {rates[False]:.0f} without", flush=True)
                ratios.append(rates[True] / rates[False])
            recording.add([Figure("Rate relative to no history", "Short tracked tasks", "Redis", str(median(ratios)))])
    recording.finish()


if __name__ == "__main__":
    main()
