"""Store a value that must be erased, and find the tables that still contain it."""

from harness.failures.failure import Failure, Kind, Reason
from harness.ops.letters.causes import count_causes
from tests.rigs.dead_letters import SERVICE, arrival, message


def fail(place, job_id, tenant, value, **more):
    """Write a dead letter whose arguments, error and checkpoint contain `value`."""
    failure = Failure(Kind.transient, "Declined", f"no account {value}", f"line with {value}", job_id)
    history = {"attempts": 1, "deliveries": 1, "failures": [failure.to_dict() | {"at": "2026-01-01T10:00:00+00:00"}]}
    sent = arrival(job_id, tenant=tenant, message=message(job_id, account=value, **more))
    place.run(
        "INSERT INTO core.processed_jobs (job_id, consumer, state, result) VALUES (:id, 'billing/pay', 'dead', :r)",
        id=job_id,
        r=value.encode(),
    )
    with place.database.begin() as session:
        letter = place.store.dead_letters.write(session, sent, reason=Reason.exhausted, payload=None, **history)
        about = {"letter_id": letter, "consumer": sent.consumer, "job_id": job_id}
        place.store.audit.write(session, service=SERVICE, actor="w", action="dead_lettered", **about)
    count_causes(place.database, place.store, SERVICE)
    return letter


def tables_with(place, value):
    """Return the tables that contain `value` in any column, as text or as bytes."""
    found = "SELECT count(*) FROM {} t WHERE strpos(t::text, :text) > 0 OR strpos(t::text, :hex) > 0"
    tables = place.one("SELECT array_agg(tablename::text) FROM pg_tables WHERE schemaname = 'core'")
    return {name for name in tables if place.one(found.format(f"core.{name}"), text=value, hex=value.encode().hex())}
