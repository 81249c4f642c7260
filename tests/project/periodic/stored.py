"""Fill a database with everything that accumulates in a busy service. Nothing in it can be pruned."""

from dataclasses import replace

from harness.brokers.properties import ROUTE
from harness.schema.relay_error import PAUSED, WAITS_FOR, WAITS_ITS_TURN
from harness.schema.tables import outbox_service
from harness.store.leases.holders import SLOT
from tests.rigs.dead_letters import SERVICE, Place, arrival, message

_OWN = f"'{SERVICE}'"
_CONSUMER = f"'{SERVICE}/pay'"
_TOMORROW = "now() + interval '1 day'"
_RECENTLY = "now() - interval '1 hour' + n * interval '1 ms'"
_DUE = {"created_at": _RECENTLY, "available_at": _RECENTLY}
_PARKED = _DUE | {"leased_until": _TOMORROW}
_JOB = {"service": _OWN, "consumer": _CONSUMER, "task": "'pay'", "job_id": "'done-' || n"}
_GATED = {"task": "'refund'", "consumer": f"'{SERVICE}/refund'"}
_COUNTS = {"service": _OWN, "slot": "date_trunc('minute', now()) - mod(n, 100) * interval '1 min'"}
_COUNTS |= dict.fromkeys(("completed", "retried", "failed", "timed", "seconds"), "1")

#: Variants of a table's first row. Each value is SQL, in which `n` is the number of the copy.
COPIES = {
    "inbox": {
        "scheduled": {"available_at": _TOMORROW},
        "due": _DUE,
        "outbox": _DUE | {"service": f"'{outbox_service(SERVICE)}'"},
        "paused": _PARKED | {"relay_error": f"'{PAUSED}'", "queue": "'paused'"},
        "limited": _PARKED
        | {"relay_error": f"'{WAITS_FOR}{SLOT}:' || CASE WHEN n > 10 THEN 'mail' ELSE 'free' END", "task": "'mail'"},
        "ordered": _PARKED
        | {
            "relay_error": f"CASE WHEN n > 10 THEN '{WAITS_ITS_TURN}' END",
            "ordering_key": "'key-' || mod(n, 10)",
            "sequence": "n",
        },
    },
    "dead_letters": {
        "open": {},
        "closed": _GATED | {"status": "'replayed'", "resolved_at": _RECENTLY},
        "cancelled": _GATED | {"reason": "'revoked'"},
        "surfaced": _GATED | {"surfaced": "CASE WHEN n > 3 THEN 'too old' END"},
    },
}
#: Rows that need no original.
ROWS = {
    "processed_jobs": {"job_id": "'done-' || n", "consumer": _CONSUMER, "state": "'done'", "processed_at": _RECENTLY},
    "job_outcomes": _JOB,
    "job_progress": _JOB | {"run": "n", "worker": "'w1'", "binding": "false", "attempt": "1"},
    "merged_jobs": _JOB | {"survivor": "'due-' || n", "skipped": "false"},
    "received": _JOB | {"source": "'orders'", "state": "'done'"},
    "once_fences": {"service": _OWN, "job_id": "'done-' || n", "consumer": _CONSUMER, "name": "'charge'", "run": "n"},
    "unique_jobs": {
        "service": _OWN,
        "consumer": _CONSUMER,
        "job_id": "'scheduled-' || n",
        "name": "'unique:' || n",
        "tiebreak": "''",
        "sent_at": "now()",
    },
    "limit_keys": {"service": _OWN, "name": "'rate:' || n", "charged_at": "now()", "paid_at": _TOMORROW},
    "audit_log": {"service": _OWN, "actor": "'kim'", "action": "'replayed'", "job_id": "'done-' || n"},
    "audit_messages": {"audit_id": "n", "body": "''", "headers": "''", "properties": "''", "about": "''"},
    "run_batches": {
        "id": "n",
        "service": _OWN,
        "at": _RECENTLY,
        "size": "100",
        "dropped": "0",
        "keys": "ARRAY[n]",
        "runs": "''",
    },
    "task_counts": _COUNTS | {"task": "'task-' || (n - 1) / 100"},
    "queue_counts": _COUNTS | {"queue": "'queue-' || (n - 1) / 100"},
    "broadcasts": {"service": _OWN, "exchange": "'celeryev'", "payload": "'{}'"},
    "bulk_acts": {
        "service": _OWN,
        "actor": "'kim'",
        "action": "'replay'",
        "total": "1",
        "state": "'done'",
        "ended_at": "now()",
        "settled_at": "now()",
    },
    "alerts": {
        "service": _OWN,
        "subject": "'old-' || n",
        "severity": "'urgent'",
        "title": "''",
        "count": "1",
        "closed_at": _RECENTLY,
    },
    "alert_deliveries": {
        "service": _OWN,
        "alert_id": "(SELECT min(id) FROM core.alerts)",
        "channel": "'channel-' || n",
        "event": "'opened'",
        "content": "'{}'",
        "sent_at": "now()",
    },
}


def add_originals(place: Place) -> None:
    """Store the rows that `grow` copies."""
    with place.database.begin() as session:
        route = {"exchange": "", "routing_key": "payments", "declare": [], "expiration": None}
        routed = replace(message("first", account=7), properties={ROUTE: route})
        place.store.inbox.add(session, arrival("first", message=routed), delay=86_400)
    place.dead("dead")
    needed = {"job_id": "'dead'", "name": "'step:' || n", "created_at": "now() - interval '30 days'"}
    _insert(place, "once_fences", ROWS["once_fences"] | needed, "generate_series(1, 3) n")
    holder = {"generation": "1", "name": f"'{SLOT}:mail'", "worker": "'w1'", "capacity": "1", "expires_at": _TOMORROW}
    _insert(place, "holders", _JOB | holder, "generate_series(0, 0) n")  # a long line waits for a slot that is taken
    place.run("UPDATE core.dead_letters SET alerted_at = now()")
    place.run(
        "INSERT INTO core.pauses (service, what, name, reason, actor) VALUES (:service, 'queue', 'paused', '', 'kim')",
        service=SERVICE,
    )


def grow(place: Place, numbers: range) -> None:
    """Add a row of each kind for each number."""
    series = f"generate_series({numbers[0]}, {numbers[-1]}) n"
    for table, variants in COPIES.items():
        names = "SELECT column_name FROM information_schema.columns WHERE table_schema = 'core' AND table_name = :table"
        same = {name: name for [name] in place.run(names, table=table) if name != "id"}
        first = f"(SELECT * FROM core.{table} ORDER BY id LIMIT 1) original"
        for variant, changes in variants.items():
            _insert(place, table, same | changes | {"job_id": f"'{variant}-' || n"}, f"{first}, {series}")
    for table, values in ROWS.items():
        _insert(place, table, values, series)


def _insert(place: Place, table: str, values: dict[str, str], source: str) -> None:
    selected = ", ".join(values.values()).replace(":", r"\:")
    place.run(f"INSERT INTO core.{table} ({', '.join(values)}) SELECT {selected} FROM {source}")
