"""Store waiting jobs and outbox rows without a producer or relay."""

from dataclasses import replace

from harness.schema.relay_error import WAITS_FOR
from harness.schema.tables import outbox_service
from harness.store.inbox import outside_consumer
from tests.rigs.dead_letters import SERVICE, arrival, message

HOUR = "now() + interval '1 hour'"


def add(place, job_id, *, delay=3600, failure=None, change="", **more):
    """Store a waiting job, and apply the SQL assignments in `change` to it."""
    error = {"attempt": 1, "error_type": "HTTPError", "message": "503 from the provider"}
    failures = [{"kind": failure, **error}] if failure else []
    with place.database.begin() as session:
        attempts = int(failure == "transient")
        place.store.inbox.add(session, arrival(job_id, **more), delay=delay, failures=failures, attempts=attempts)
    if change:
        place.run(f"UPDATE core.inbox SET {change} WHERE job_id = :id", id=job_id)


def set_aside(reason):
    """Return the SQL assignments that park a row for an hour."""
    return f"relay_error = '{reason}', leased_until = {HOUR}"


#: What a retry waits for after its backoff, and the change to its row.
BEHIND_A_BACKLOG = {"relay": "", "worker": f"leased_until = {HOUR}", "lease": set_aside(f"{WAITS_FOR}limit:bank")}


def add_to_outbox(place, task_id, error="NoRoute: no queue mail"):
    """Store a plain task's message in the outbox."""
    row = arrival(f"row-{task_id}", "mail.send", message=message(task_id, "mail.send", to="kim"))
    row = replace(row, service=outbox_service(SERVICE), consumer=outside_consumer(SERVICE, "mail.send"))
    with place.database.begin() as session:
        place.store.inbox.add(session, row)
    place.run(f"UPDATE core.inbox SET {set_aside(error)} WHERE job_id = :id", id=row.job_id)
