"""Find out which jobs the relay would publish."""

from __future__ import annotations

from harness.relay.leasing import Dispatch
from tests.rigs.dead_letters import SERVICE, Place


def send(place: Place, limit: int = 1000) -> list[str]:
    """Run one relay round and return the job IDs that it would publish."""
    with place.database.begin() as session:
        place.store.pauses.release(session, SERVICE)
    with place.database.begin() as session:
        rows = Dispatch(place.store.inbox).lease(session, SERVICE, limit=limit, lease=300, longest=300)
    return sorted(row.job_id for row in rows)
