"""Bulk operations process the confirmed selection exactly once, at the requested rate, despite crashes."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from harness.core import failpoints as hooks
from harness.failures.failure import Reason
from harness.ops.access.identity import Permission
from harness.ops.letters import bulk
from harness.ops.letters.bulk import drive
from tests.ops.console.conftest import Console
from tests.rigs.dead_letters import SERVICE, Place, arrival

API = "/api/v1"
MAY = (Permission.view, Permission.replay, Permission.discard, Permission.bulk)


@pytest.fixture(autouse=True)
def _long_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let one call of `drive` finish its work on a busy machine."""
    monkeypatch.setattr(bulk, "SLICE", 64.0)


def work(place: Place) -> int:
    return drive(place.database, place.store, SERVICE, place.events)


def begin(console: Console, code: int = 202, query: str = "", **body: Any) -> dict[str, Any]:
    got = console.client(*MAY, name="kim").post(
        f"{API}/dead-letters/bulk?{query}", json={"rate": None, "stop_after": None, **body}
    )
    assert got.status_code == code, got.text
    answer: dict[str, Any] = got.json()
    return answer


def state(console: Console, act: dict[str, Any]) -> dict[str, Any]:
    answer: dict[str, Any] = console.client(*MAY, name="kim").get(f"{API}/bulk/{act['id']}").json()
    return answer


def test_bulk_replay_excludes_later_failures(console: Console, place: Place) -> None:
    ids = [place.dead(f"j{n}", tenant="A") for n in range(6)]
    place.dead("doubt", tenant="A", reason=Reason.outcome_unknown)
    other = place.dead("other", tenant="A", task="mail")
    probe = begin(console, query="task=pay", action="replay", expect=6, limit=2)
    assert (probe["total"], probe["waiting"], probe["state"]) == (2, 2, "running")
    assert work(place) == 2
    assert [place.letter(each).status for each in ids] == ["replayed"] * 2 + ["pending_review"] * 4
    assert (state(console, probe)["replayed"], state(console, probe)["settled_at"]) == (2, None)

    place.done("j0")
    with place.database.begin() as session:
        place.store.dead_letters.resolve(session, place.letter(ids[0]).key, "worker")
    place.run("DELETE FROM core.inbox WHERE job_id = 'j1'")
    place.dead("j1", tenant="A")  # it has failed again: the same dead letter
    work(place)
    ended = state(console, probe)
    assert (ended["state"], ended["succeeded"], ended["failed_again"]) == ("done", 1, 1)
    assert ended["settled_at"] is not None

    later = place.dead("later", tenant="A")
    rest = begin(console, query="task=pay", action="replay", expect=5, newest=other)
    work(place)
    assert state(console, rest)["replayed"] == 5
    assert place.letter(later).status == "pending_review"
    refused = begin(console, 409, query="task=pay", action="replay", expect=5)
    assert "Expected 5 pending dead letters, found 1" in refused["detail"]


#: Table contents without IDs and timestamps.
ROWS = """
    SELECT 'dead letter' AS of,
        to_jsonb(d) - ARRAY['id', 'created_at', 'updated_at', 'reviewed_at', 'resolved_at', 'lineage']
    FROM core.dead_letters d
    UNION ALL SELECT 'lineage', jsonb_path_query_array(lineage, '$[*].event') FROM core.dead_letters
    UNION ALL SELECT 'inbox', to_jsonb(i) - ARRAY['id', 'created_at', 'available_at', 'letter_id', 'generation', 'xid']
    FROM core.inbox i
    UNION ALL SELECT 'fence', to_jsonb(f) - ARRAY['processed_at'] FROM core.processed_jobs f
    UNION ALL SELECT 'audit', (to_jsonb(a) - ARRAY['id', 'at', 'letter_id']) #- '{details,part_of}'
    FROM core.audit_log a WHERE action <> 'bulk'
    UNION ALL SELECT 'result', jsonb_build_array(result, error IS NULL) FROM core.bulk_dead_letters
    ORDER BY 1, 2
"""


@pytest.mark.parametrize("action", ["replay", "discard"])
def test_batch_matches_individual_actions(
    console: Console, place: Place, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    """Covers every job state."""
    together, found = bulk._process_batch, []
    for settle in (together, lambda *_: 0):
        monkeypatch.setattr(bulk, "_process_batch", settle)
        place.run("SET LOCAL session_replication_role = replica; DELETE FROM core.audit_log")
        for table in ("dead_letters", "inbox", "processed_jobs", "bulk_acts", "bulk_dead_letters", "order_places"):
            place.run(f"DELETE FROM core.{table}")
        for job_id in ("plain", "another", "older delivery", "succeeded", "no fence", "changed", "waits"):
            place.dead(job_id, tenant="A", correlation_id="c", priority=3)
        ordered = place.dead("ordered", tenant="A", ordering_key="k", sequence=9)
        place.run("INSERT INTO core.order_places VALUES (:id, 'billing', 'k', '3', 4, false)", id=ordered)
        act = begin(console, action=action, expect=8, note="provider is back")
        with place.database.begin() as session:
            place.store.inbox.add(session, arrival("older delivery"), fresh=True)
        place.done("succeeded")
        place.run("DELETE FROM core.processed_jobs WHERE job_id IN ('no fence', 'waits')")
        place.run("UPDATE core.dead_letters SET replays = 1 WHERE job_id = 'changed'")
        place.wait("waits")
        assert work(place) == 8
        assert state(console, act)["waiting"] == 0
        found.append([tuple(row) for row in place.run(ROWS)])
    assert found[0] == found[1]
    assert len(found[0]) > 35


def test_bulk_skips_dead_letters_handled_elsewhere(console: Console, place: Place) -> None:
    ids = [place.dead(f"j{n}", tenant="A") for n in range(3)]
    act = begin(console, action="discard", expect=3, note="test data")
    client = console.client(*MAY, name="eve")
    assert client.post(f"{API}/dead-letters/{ids[1]}/replay").status_code == 202
    place.run("DELETE FROM core.inbox")
    place.dead("j1", tenant="A")  # it failed again after kim saw it
    assert work(place) == 3
    assert [place.letter(each).status for each in ids] == ["discarded", "pending_review", "discarded"]
    assert (state(console, act)["discarded"], state(console, act)["refused"]) == (2, 1)
    assert ("discarded", "kim", "test data") in place.audit(ids[0])
    assert client.get(f"{API}/bulk/{act['id']}").status_code == 404  # eve does not see everything
    begin(console, 422, action="discard", expect=1)


def test_bulk_honours_rate_and_failure_limit(console: Console, place: Place) -> None:
    for number in range(8):
        place.dead(f"j{number}", tenant="A")
    act = begin(console, action="replay", expect=8, rate=1 / 64, stop_after=2)
    place.run("UPDATE core.bulk_acts SET paced_at = now() - interval '1 hour'")
    assert work(place) == 1  # idle time allows no burst
    assert work(place) == 0
    place.run("UPDATE core.bulk_acts SET paced_at = paced_at - interval '64 s'")
    assert work(place) == 1
    place.run("DELETE FROM core.inbox")
    place.dead("j0", tenant="A")
    place.dead("j1", tenant="A")
    place.run("UPDATE core.bulk_acts SET paced_at = paced_at - interval '64 s'")
    work(place)
    stopped = state(console, act)
    assert (stopped["state"], stopped["failed_again"]) == ("stopped", 2)
    assert work(place) == 0


@pytest.mark.slow
def test_operations_that_await_their_jobs_do_not_hold_up_a_new_one(console: Console, place: Place) -> None:
    for number in range(21):
        place.dead(f"j{number}", tenant="A")
        begin(console, action="replay", expect=1)
        assert work(place) + work(place) == 1


def test_cancel_leaves_the_rest(console: Console, place: Place) -> None:
    ids = [place.dead(f"j{number}", tenant="A") for number in range(3)]
    act = begin(console, action="replay", expect=3)
    client = console.client(*MAY, name="kim")
    assert client.post(f"{API}/bulk/{act['id']}/cancel").json()["state"] == "cancelled"
    assert client.post(f"{API}/bulk/{act['id']}/cancel").status_code == 409
    assert work(place) == 0
    assert {place.letter(each).status for each in ids} == {"pending_review"}


def test_bulk_is_idempotent_under_crashes_and_concurrency(
    console: Console, place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = [place.dead(f"j{number}", tenant="A") for number in range(40)]
    act = begin(console, action="replay", expect=40)

    def die(point: str, job_id: str) -> None:
        if point == "replay committed" and place.one("SELECT count(*) FROM core.inbox") == 7:
            raise KeyboardInterrupt

    monkeypatch.setattr(bulk, "BATCH", 7)
    monkeypatch.setattr(hooks, "watcher", die)
    with pytest.raises(KeyboardInterrupt):
        work(place)
    monkeypatch.setattr(hooks, "watcher", None)
    assert state(console, act)["replayed"] == 7
    assert work(place) == 0  # its lease
    monkeypatch.setattr(bulk, "BATCH", 3)
    start = threading.Barrier(3)

    def beside(_: int) -> None:
        place.run("UPDATE core.bulk_acts SET leased_until = NULL")  # as if each had outlived the lease of the others
        start.wait(30)
        work(place)

    with ThreadPoolExecutor(3) as several:
        list(several.map(beside, range(3)))
    place.run("UPDATE core.bulk_acts SET leased_until = NULL")
    work(place)
    assert {place.letter(each).replays for each in ids} == {1}
    assert (state(console, act)["replayed"], state(console, act)["refused"]) == (40, 0)
