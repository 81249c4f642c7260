"""Run one soak: apply load and faults, let the jobs drain and check the ledger."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path

from tests.campaigns.soak import traces
from tests.campaigns.soak.chaos import Chaos
from tests.campaigns.soak.history import History
from tests.campaigns.soak.ledger import Findings, check, unsettled
from tests.campaigns.soak.producer import Producer
from tests.campaigns.soak.rig import Rig, SoakWorker
from tests.campaigns.soak.traces import TraceReport
from tests.jobs.enqueue.conftest import Shop
from tests.rigs.servers import Servers
from tests.rigs.workers import Worker, until

#: Seconds without progress after which the remaining jobs count as stuck, and the overall limit on draining.
QUIET, LONGEST = 90.0, 900.0
#: Seconds that the system must stay idle. RabbitMQ updates its unacknowledged count once a second.
AT_REST = 3.0


@dataclass
class Soak:
    """A soak's results. `chaos` counts the injected faults by name."""

    findings: Findings
    chaos: dict[str, int]
    operations: int
    #: Runs of ordered jobs, each of which recorded whether it was in order.
    ordered_runs: int
    #: The result of checking each job's trace against the model.
    traces: TraceReport


def soak(
    servers: Servers,
    kind: str,
    folder: Path,
    *,
    seconds: float,
    seed: int,
    rate: float = 5.0,
    min_jobs: int = 0,
    min_faults: int = 0,
    skipped_faults: Collection[str] = (),
    report: Callable[[str], None] = lambda line: None,
    make: type[Worker] = SoakWorker,
) -> Soak:
    """Run a soak. It starts servers, so call it on the main thread.

    `rate` is in jobs per second, `make` is the worker class and `skipped_faults` lists faults to skip. Even on a slow
    machine, it continues until `min_jobs` jobs may have been accepted and `min_faults` faults have been injected.
    """
    rig = Rig(servers, kind, folder, shares="restart_broker" in skipped_faults, make=make)
    history = History(folder / "history.jsonl")
    over = threading.Event()
    try:
        rig.start()
        producer = Producer(rig.broker_proxy.url, rig.database_proxy.url, history, seed, rate)
        chaos = Chaos(rig, seed, skipped_faults)
        load = threading.Thread(target=producer.run, args=(over,), name="producer")
        load.start()
        try:
            _inject_faults(chaos, random.Random(f"pauses {seed}"), seconds, min_faults, history, report)
            until(lambda: history.taken() >= min_jobs, 120, f"{min_jobs} jobs are accepted")
        finally:
            over.set()
            load.join()
            producer.close()
        settle(rig, history, report)
        replay_all(rig, report)
        settle(rig, history, report)
        findings = check(history, rig.state)
        check_broker_empty(rig, findings)
        chaos.close()
        report("checking each job's trace against the model")
        kinds = {entry.job: entry.kind for entry in history.entries.values()}
        checked = traces.check(traces.traces(rig.state), kinds)
        runs = int(rig.state.sql("SELECT count(*) FROM order_runs")[0][0])
        return Soak(findings, dict(chaos.done), history.operations, runs, checked)
    finally:
        history.close()
        rig.close()


def _inject_faults(
    chaos: Chaos, rng: random.Random, seconds: float, min_faults: int, history: History, report: Callable[[str], None]
) -> None:
    began = time.monotonic()
    struck = 0
    while (passed := time.monotonic() - began) < seconds or struck < min_faults:
        time.sleep(min(rng.uniform(0.2, 3.0), max(seconds - passed, 0.0)))
        report(f"{passed:5.0f} s  {len(history.entries):6} jobs  {chaos.step()}")
        struck += 1


def settle(rig: Rig, history: History, report: Callable[[str], None]) -> None:
    """Wait for all jobs to finish. On timeout, leave it to the ledger check to report them as stuck."""
    began = progress = time.monotonic()
    reported_at, fewest = 0.0, len(history.entries) + 1
    rests: float | None = None
    while True:
        now = time.monotonic()
        open_ = unsettled(history, rig.state)
        rests = None if open_ or rig.left() else rests or now
        if rests is not None and now - rests > AT_REST:
            return
        rig.revive()
        if len(open_) < fewest:
            fewest, progress = len(open_), now
        if now - progress > QUIET or now - began > LONGEST:
            return
        if now - reported_at > 5:
            reported_at = now
            which = f": {', '.join(open_)}" if 0 < len(open_) <= 5 else ""
            report(f"draining: {len(open_)} jobs remain{which}")
        time.sleep(0.3)


def replay_all(rig: Rig, report: Callable[[str], None]) -> None:
    """Replay the dead letters that injected crashes caused, as an operator would."""
    from harness.admin.replay import replay_many

    shop = Shop(rig.database_url)
    query = "SELECT id FROM core.dead_letters WHERE resolved_at IS NULL AND reason = 'crashed' AND job_id NOT LIKE :bad"
    ids = [row.id for row in rig.state.sql(query, bad="crash-for-ever%")]
    if ids:
        here = shop.harness
        report(f"replayed: {replay_many(here.database, here.store, 'tests', ids, 'operator', here.events)}")
    shop.close()


def check_broker_empty(rig: Rig, findings: Findings) -> None:
    """Stop all workers so that their messages are requeued, and report any message as stuck."""
    for worker in rig.workers:
        worker.terminate()
    for worker in rig.workers:
        worker.stop()
    if left := rig.left():
        findings.stuck.append(f"{left} messages remain in the broker")
