"""The campaign's scenarios. Each returns what it measured."""

import random
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import groupby
from typing import NamedTuple

from sqlalchemy import text

from harness.db.errors import DatabaseUnavailable
from tests.campaigns.limits.cluster import Cluster
from tests.campaigns.limits.plan import BURST, JOB_SECONDS, LEASE, RATE, SLOTS, Plan
from tests.rigs.workers import until

KINDS = ("", ".non_atomic")
#: Seconds by which the record of a start may lag behind its admission.
JITTER = 0.5
#: Runs that began while at least `:slots` others of their key were running. A run with no end counts as an instant.
CROWDED = """runs r WHERE kind = ANY(:kinds) AND (
    SELECT count(*) FROM runs o WHERE o.key = r.key AND o.id < r.id AND o.began <= r.began AND o.ended > r.began
) >= :slots"""
UNFOLLOWED = """(SELECT key, count(*) AS sent FROM sends GROUP BY key) s WHERE sent > coalesce((
    SELECT max(seen) FROM runs r JOIN core.processed_jobs f USING (job_id) WHERE r.key = s.key AND f.state = 'done'
), 0)"""


class Measure(NamedTuple):
    """A result, and the range that meets its target."""

    name: str
    value: float
    low: float = 0.0
    high: float = float("inf")

    @property
    def is_met(self) -> bool:
        return self.low <= self.value <= self.high


def count_violations(cluster: Cluster) -> int:
    """Count the runs that exceeded their key's slots or rate."""
    violations = cluster.count(CROWDED, kinds=["build", "sync"], slots=SLOTS)
    starts = """SELECT kind, key, extract(epoch FROM began)::float8 FROM runs WHERE kind IN ('call', 'sync')
        ORDER BY 1, 2, 3"""
    for (kind, _), rows in groupby(cluster.state.sql(starts), lambda row: row[:2]):
        paid_at, tolerance = 0.0, (BURST - 1) / RATE if kind == "sync" else 0.0
        for *_, began in rows:
            violations += began < paid_at - tolerance - JITTER
            paid_at = max(paid_at, began) + 1 / RATE
    return violations


def under_faults(cluster: Cluster, plan: Plan, seed: int, restart_database: Callable[[], None]) -> Iterator[Measure]:
    """Send jobs in every way while processes are killed, and restart PostgreSQL halfway."""
    rng, began, restarted, kills = random.Random(seed), time.monotonic(), False, 0
    while (elapsed := time.monotonic() - began) < plan.faults:
        with suppress(DatabaseUnavailable):
            _send_some(cluster, rng)
        if elapsed > plan.faults / 2 and not restarted:
            restarted = restart_database() is None
        elif elapsed > (kills + 1) * min(3.0, plan.faults / 5):
            running = [row.pid for row in cluster.state.sql("SELECT pid FROM runs WHERE ended IS NULL")]
            cluster.kill(rng.sample(running, min(1, len(running))), whole_worker=kills % 3 == 1)
            kills += bool(running)
            cluster.workers.revive()
        time.sleep(0.1)
    cluster.start()
    with suppress(AssertionError):
        until(lambda: not cluster.count(UNFOLLOWED), 180)
        cluster.wait_until_idle(300)
    yield Measure("kills", kills, low=1)
    yield Measure("keys with a committed send and no later run", cluster.count(UNFOLLOWED), high=0)
    yield Measure("overlapping runs of a key", cluster.count(CROWDED, kinds=["index"], slots=1), high=0)
    yield Measure("limit violations", count_violations(cluster), high=0)
    yield Measure("jobs left waiting or dead", cluster.count("core.inbox") + cluster.count("core.dead_letters"), high=0)


def _send_some(cluster: Cluster, rng: random.Random) -> None:
    number = rng.randrange(6)
    task, job = f"index{KINDS[number % 2]}", {"key": f"doc-{number}", "seconds": rng.random() / 2, "fails": 0.05}
    is_stored, commits = rng.random() < 0.5, rng.random() < 0.9
    with cluster.harness.database.begin() as session:
        savepoint = session.begin_nested()
        session.execute(text("INSERT INTO sends VALUES (:key)"), job)
        if is_stored:
            cluster.store(session, task, **job)
        savepoint.commit() if commits else savepoint.rollback()
    if commits and not is_stored:
        cluster.publish(task, **job)
    task = rng.choice(("build", "sync")) + rng.choice(KINDS)
    send = rng.choice((cluster.publish, cluster.enqueue))
    send(task, key=f"org-{rng.randrange(2)}", seconds=rng.random() * 0.6, fails=0.05)


def runs_after_sends(cluster: Cluster, task: str, sends: int = 1000) -> Measure:
    """Store many sends of one key during its run, and let that end immediately afterwards."""
    key = f"burst-{task}"
    cluster.close_gate(key)
    cluster.enqueue(task, key=key, gate=key)
    until(lambda: cluster.runs(key), 120, "the first job runs")
    cluster.enqueue(task, sends, key=key)
    cluster.open_gate(key)
    cluster.wait_until_idle()
    return Measure(f"runs that follow {sends:,} sends of {task}", len(cluster.runs(key)) - 1, low=1, high=1)


def use_under_backlog(cluster: Cluster, plan: Plan) -> Iterator[Measure]:
    """Measure from the fifth start, when the backlog has been seen, to the last."""
    for name, task, per_second in (("slots", "build", SLOTS / JOB_SECONDS), ("rate", "call", RATE)):
        key = f"use-{name}"
        cluster.enqueue(task, round(plan.use * per_second) + 4, key=key, seconds=JOB_SECONDS)
        cluster.wait_until_idle(plan.use * 5 + 60)
        runs = cluster.runs(key)[4:]
        first, last = runs[0].began, runs[-1].began
        span = (last - first).total_seconds()
        busy = sum((min(run.ended, last) - run.began).total_seconds() for run in runs)
        use = busy / (span * SLOTS) if name == "slots" else (len(runs) - 1) / span / RATE
        yield Measure(f"use of the permitted {name}", use, low=0.9)


def start_behind_backlog(cluster: Cluster, plan: Plan) -> Iterator[Measure]:
    """Send another key's job of the same task once the backlog is waiting."""
    cluster.close_gate("full")
    cluster.enqueue("build", plan.waiting + SLOTS, key="full", gate="full")
    began = time.monotonic()
    until(lambda: cluster.count("core.inbox WHERE relay_error IS NOT NULL") == plan.waiting, 900, "all are waiting")
    yield Measure(f"seconds to set {plan.waiting:,} jobs aside", time.monotonic() - began)
    sent = cluster.state.sql("SELECT clock_timestamp()")[0][0]
    cluster.enqueue("build", key="other")
    [run] = until(lambda: cluster.runs("other"), 120, "the other key's job starts")
    yield Measure("seconds until another key's job starts", (run.began - sent).total_seconds(), high=1.0)
    cluster.state.sql("DELETE FROM core.inbox WHERE relay_error IS NOT NULL")
    cluster.open_gate("full")
    cluster.wait_until_idle()


def freed_after_kill(cluster: Cluster, task: str, holders: int) -> Measure:
    """Kill the worker that holds a key or slot, and time the start of the job that waits for it."""
    key = f"killed-{task}"
    cluster.close_gate(key)
    cluster.enqueue(task, holders, key=key, gate=key)
    until(lambda: len(cluster.runs(key)) == holders, 120, "the holders run")
    cluster.enqueue(task, key=key, gate=key)
    until(lambda: cluster.count("core.inbox WHERE relay_error IS NOT NULL"), 120, "the next job waits")
    cluster.kill([cluster.runs(key)[0].pid], whole_worker=True)
    until(lambda: len(cluster.runs(key)) > holders, LEASE + 120, "the next job starts")
    first, *_, following = cluster.runs(key)[: holders + 1]
    cluster.open_gate(key)
    cluster.start()
    cluster.wait_until_idle()
    # Relays look for expired leases once a second, and the next job then has to be delivered.
    seconds = (following.began - first.ended).total_seconds()
    return Measure(f"seconds until a killed {task} job is followed (lease: {LEASE:g})", seconds, high=LEASE + 1.5)


def measure_rates(cluster: Cluster, plan: Plan) -> dict[str, list[float]]:
    """Drain a queue of jobs that insert one row, for each variant in turn. Return the jobs per second of each round."""
    rates: dict[str, list[float]] = {"none": [], "concurrency": [], "rate": []}
    names = [*rates]
    for name in names:  # warm up
        _drain(cluster, name, plan.throughput)
    for number in range(plan.rounds):
        for name in names[number % 3 :] + names[: number % 3]:
            rates[name].append(_drain(cluster, name, plan.throughput))
    return rates


def _drain(cluster: Cluster, variant: str, jobs: int) -> float:
    """Queue a backlog while the worker is not consuming, and return the jobs per second at which it drains."""
    control = cluster.app.control
    until(lambda: control.cancel_consumer("jobs", reply=True, limit=1, timeout=2), 60, "the worker stops consuming")
    cluster.state.sql("TRUNCATE ledger")
    for _ in range(jobs):
        cluster.publish(f"write.{variant}", key="one")
    control.add_consumer("jobs")
    until(lambda: cluster.count("ledger") >= jobs, 600, "the queue is drained")
    span = """SELECT extract(epoch FROM max(processed_at) - min(processed_at))::float8
        FROM core.processed_jobs JOIN ledger l USING (job_id) WHERE l.id > (SELECT min(id) + 50 FROM ledger)"""
    return (jobs - 51) / float(cluster.state.sql(span)[0][0])
