"""One accident of each kind for everybody, and how often its job has taken effect in the end."""

import time
from collections.abc import Sequence

from benchmarks.apps.accidents import KINDS
from benchmarks.peers.workers import Peer
from benchmarks.servers import Sql
from benchmarks.variants import Variant

#: Longer than anybody's first retry, and than what PgQueuer and the harness wait for a worker that is silent.
RECOVERY = 80.0
#: After a restart of all workers, which gives a broker's messages back.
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


def effects(everybody: Sequence[Variant | Peer], sql: Sql) -> dict[str, dict[str, str]]:
    """Return each contender's outcome for each accident. Takes two minutes, mostly waiting.

    Processes that exit are restarted, as by a supervisor. At the end all are restarted, as by a deploy.
    """
    sql.rows("TRUNCATE bench.ledger, bench.tried")
    for one in everybody:
        one.consume(True)
    numbers: dict[tuple[str, str], int] = {}
    for kind in KINDS:
        for one in everybody:
            number = numbers[one.name, kind] = len(numbers) + 1
            one.accident(kind, number)
        _supervise(everybody, 5.0)  # so that no list of celery-batches has two of them
    _supervise(everybody, RECOVERY)
    for one in everybody:
        one.restart()
    _supervise(everybody, AFTER_RESTART)
    done = dict(sql.rows("SELECT account_id, count(*) FROM bench.ledger GROUP BY account_id"))
    return {
        one.name: score(
            {kind: done.get(numbers[one.name, kind], 0) for kind in KINDS},
            sql.value(RETAINED[one.name]) if one.name in RETAINED else sql.value(RETAINED_BY_HARNESS, f"{one.name}/"),
        )
        for one in everybody
    }


def _supervise(everybody: Sequence[Variant | Peer], seconds: float) -> None:
    """Let time pass, and start processes that have ended, as systemd or Kubernetes would."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        for one in everybody:
            if isinstance(one, Peer):
                one.start()
        time.sleep(0.5)
