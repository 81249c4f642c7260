"""Inject one failure of each kind into every queue, and count how often each job took effect."""

import json
import time
from collections.abc import Sequence

from kombu import Connection

from benchmarks.apps.accidents import KINDS
from benchmarks.peers.workers import Peer
from benchmarks.servers import Sql
from benchmarks.variants import Variant, stop_all
from harness.brokers.connection import get_queue_length

#: Seconds to wait for recovery. Exceeds every queue's first retry delay and heartbeat timeout.
RECOVERY = 80.0
#: Seconds to wait after restarting all workers, which requeues unacknowledged messages.
AFTER_RESTART = 15.0


#: Counts the unfinished or failed jobs that a project still stores, where an operator can retry them.
RETAINED = {
    "procrastinate": "SELECT count(*) FROM procrastinate_jobs WHERE task_name = 'accident' AND status <> 'succeeded'",
    "pgqueuer": "SELECT count(*) FROM pgqueuer WHERE entrypoint = 'accident'",
    "dbos": "SELECT count(*) FROM dbos.workflow_status WHERE name = 'accident' AND status <> 'SUCCESS'",
}
RETAINED_BY_HARNESS = "SELECT count(*) FROM core.processed_jobs WHERE starts_with(consumer, %s) AND state <> 'done'"


def score(effects: dict[str, int], retained: int) -> dict[str, str]:
    """Name each accident's outcome. Jobs without an effect are "retained" if the project still stores them all."""
    missing = "retained" if retained >= [*effects.values()].count(0) else "not run"
    return {kind: {0: missing, 1: "once"}.get(count, "repeated") for kind, count in effects.items()}


def effects(contenders: Sequence[Variant | Peer], sql: Sql) -> dict[str, dict[str, str]]:
    """Return each contender's outcome for each accident. Takes two minutes, mostly waiting.

    Processes that exit are restarted, as by a supervisor. At the end all are restarted, as by a deploy.
    """
    sql.rows("TRUNCATE bench.ledger, bench.tried")
    for one in contenders:
        if isinstance(one, Peer):
            one.environment["BENCH_FAILURES"] = "1"  # for the processes that replace killed ones
        one.consume(True)
    numbers: dict[tuple[str, str], int] = {}
    for kind in KINDS:
        for one in contenders:
            number = numbers[one.name, kind] = len(numbers) + 1
            one.accident(kind, number)
        _supervise(contenders, 5.0)  # so that celery-batches never puts two failures in one batch
    _supervise(contenders, RECOVERY)
    for one in contenders:
        one.restart()
    _supervise(contenders, AFTER_RESTART)
    stop_all(contenders)
    done = dict(sql.rows("SELECT account_id, count(*) FROM bench.ledger GROUP BY account_id"))
    return {
        one.name: score({kind: done.get(numbers[one.name, kind], 0) for kind in KINDS}, count_retained(one))
        for one in contenders
    }


def count_retained(contender: Variant | Peer) -> int:
    """Count the jobs that a stopped queue still stores in PostgreSQL or the broker."""
    name, sql, url = contender.name, contender.sql, contender.stage.broker.url
    if name in RETAINED:
        return int(sql.value(RETAINED[name]))
    queues = ["bench", "bench.DQ", "bench.XQ"] if name == "dramatiq" else [f"bench.{name}"]
    stored = int(sql.value(RETAINED_BY_HARNESS, f"{name}/"))
    with Connection(url) as connection:
        if url.startswith("redis"):
            client = connection.default_channel.client
            stored += sum(client.hlen(f"dramatiq:{queue}.msgs") for queue in queues)
            stored += sum(json.loads(entry)[2] in queues for entry in client.hvals("unacked"))
        return stored + sum(get_queue_length(connection.channel(), queue) for queue in queues)


def _supervise(contenders: Sequence[Variant | Peer], seconds: float) -> None:
    """Wait, restarting processes that exit, as systemd or Kubernetes would."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        for one in contenders:
            if isinstance(one, Peer):
                one.start()
        time.sleep(0.5)
