"""A bulk replay passes a few bad jobs, but waits if only a few succeed."""

import pytest

from harness.ops.letters.bulk import drive
from tests.ops.console.conftest import EVERYTHING
from tests.rigs.dead_letters import SERVICE


@pytest.mark.parametrize(
    ("outcomes", "unsent"),
    [("RRRRSRRRRS", 1), ("RRRRRRSSSS", 0), ("SSSSSRRRRR", 1)],
    ids=["most retry", "the first few retry", "an outage follows successes"],
)
def test_each_success_excuses_one_earlier_retry(console, place, outcomes, unsent):
    for number, outcome in enumerate([*outcomes, "last"]):
        place.dead(f"{outcome}{number}")
    client = console.client(*EVERYTHING)
    body = {"action": "replay", "expect": len(outcomes) + 1, "rate": 0.001, "stop_after": None}
    client.post("/api/v1/dead-letters/bulk", json=body)

    def allow_one():
        place.run("UPDATE core.bulk_acts SET paced_at = now()")
        drive(place.database, place.store, SERVICE, place.events)

    for _ in outcomes:
        allow_one()
    assert client.get("/api/v1/bulk/1").json()["waiting"] == 1
    place.run("UPDATE core.bulk_acts SET stop_after = 5")  # only now, so that all ten are in flight
    place.run("UPDATE core.inbox SET attempts = 1, failures = (SELECT failures FROM core.dead_letters LIMIT 1)")
    place.run("DELETE FROM core.inbox WHERE starts_with(job_id, 'S')")
    place.run("UPDATE core.processed_jobs SET state = 'done' WHERE starts_with(job_id, 'S')")
    place.run("UPDATE core.dead_letters SET resolved_at = now() WHERE starts_with(job_id, 'S')")
    allow_one()
    operation = client.get("/api/v1/bulk/1").json()
    assert (operation["succeeded"], operation["waiting"]) == (outcomes.count("S"), unsent)
