"""Run producers, three workers and two relays while killing processes, then check every run of every job."""

from __future__ import annotations

import random
import time
from collections import Counter
from contextlib import closing, suppress

import psutil

from tests.campaigns.order import load
from tests.campaigns.runner.command import Report, Run
from tests.campaigns.runner.fleet import Fleet, kill_one
from tests.campaigns.runner.rig import Rig
from tests.rigs.workers import ForkedWorker, State, Worker

PRODUCERS = 4
TABLES = """
CREATE TABLE order_runs (id bigserial PRIMARY KEY, key text NOT NULL, number int NOT NULL, seen int NOT NULL,
    began timestamptz NOT NULL DEFAULT clock_timestamp());
CREATE TABLE order_effects (id bigserial PRIMARY KEY, key text NOT NULL, number int NOT NULL,
    ended timestamptz NOT NULL DEFAULT clock_timestamp());
CREATE INDEX ON order_effects (key, number)
"""
#: Runs that started before all earlier jobs had committed, according to their own snapshot.
VIOLATIONS = """
SELECT key, number, seen, began,
    (SELECT max(ended) FROM order_effects e WHERE e.key = r.key AND e.number = r.number - 1) AS ended
FROM order_runs r WHERE seen < number ORDER BY id
"""
DOUBLED = "SELECT key, number, count(*) FROM order_effects GROUP BY 1, 2 HAVING count(*) > 1"


def check(state: State, jobs: int, keys: int) -> Report:
    """Compare the recorded runs and committed effects with the enqueued jobs."""
    there = {(row.key, row.number) for row in state.sql("SELECT DISTINCT key, number FROM order_effects")}
    sent = [(key, number) for key in load.name_keys(keys) for number in range(jobs // keys)]
    findings = {
        "violations": [
            f"{key} {number}: began {began}, saw {seen}; the one before it ended {ended}"
            for key, number, seen, began, ended in state.sql(VIOLATIONS)
        ],
        "lost": [f"{key} {number}" for key, number in sent if (key, number) not in there],
        "doubled": [f"{key} {number}: {count} effects" for key, number, count in state.sql(DOUBLED)],
    }
    return Report({"jobs": jobs, "keys": keys, "runs": state.sql("SELECT count(*) FROM order_runs")[0][0]}, findings)


def _start_workers(rig: Rig, fault: str) -> None:
    """Start three workers, two of them with a relay."""
    for relay in ("worker", "worker", "off"):
        rig.add_worker(
            ForkedWorker,
            rig.broker.url,
            rig.database,
            options=["-I", "tests.campaigns.order.jobs"],
            environment={"ORDER_FAULT": fault},
            harness_relay=relay,
            harness_max_deliveries=60,
            # Long enough not to republish a backlog on a busy machine. A killed relay's rows wait this long.
            harness_lease=20.0,
        )
    rig.workers.start()


def _kill_random_process(workers: Fleet, rng: random.Random) -> str:
    """Kill a pool process, a relay or a whole worker, and restart any dead worker."""
    worker = rng.choice(workers)
    what = rng.choices(("child", "relay", "worker"), (6, 3, 1))[0]
    if what == "worker":
        worker.kill()
    else:
        with suppress(psutil.Error):
            relay = _relays(worker)
            kill_one(relay if what == "relay" else {*worker.children()} - {*relay}, rng)
    workers.revive()
    return what


def _relays(worker: Worker) -> list[int]:
    """Return the worker's relay, if it is running one."""
    with suppress(IndexError, psutil.NoSuchProcess):
        if (pid := worker.find_sidecar("relay").pid) in worker.children():
            return [pid]
    return []


def order(
    run: Run,
    *,
    jobs: int = 20_000,
    keys: int = 200,
    fails: float = 0.05,
    pause: tuple[float, float] = (0.5, 3.0),
    longest: float = 1200.0,
    fault: str = "",
) -> Report:
    """Run until all jobs are done or none has finished for 90 seconds. `pause` bounds the seconds between kills."""
    rng, kills = random.Random(run.seed), Counter[str]()
    with Rig(run, private_broker=False) as rig:
        rig.state.sql(TABLES)
        _start_workers(rig, fault)
        producer = rig.enter_context(closing(load.Producer(rig.database)))
        for part in range(PRODUCERS):
            names = load.name_keys(keys)[part::PRODUCERS]
            rig.start_load(load.produce, producer, names, jobs // keys, fails, run.seed + part, rig.over)

        def count_remaining() -> int:
            if not rig.is_loading and not rig.state.sql("SELECT 1 FROM core.inbox LIMIT 1"):
                return 0
            return max(1, jobs - rig.state.sql("SELECT count(*) FROM order_effects")[0][0])

        next_kill = time.monotonic() + rng.uniform(*pause)
        for remaining in rig.watch(count_remaining, quiet=90, longest=longest):
            if time.monotonic() > next_kill and remaining > jobs * 0.05:
                kills[_kill_random_process(rig.workers, rng)] += 1
                next_kill = time.monotonic() + rng.uniform(*pause)
        rig.wait_for_load()
        report = check(rig.state, jobs, keys)
    run.log(f"killed: {dict(kills)}")
    report.counts["kills"] = kills.total()
    return report
