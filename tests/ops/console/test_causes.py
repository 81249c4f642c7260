"""With limited clearance, causes are computed from visible dead letters and match the counters."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from harness.failures.failure import Reason
from harness.maintenance.replay import replay
from harness.ops.access.identity import Permission
from harness.ops.errors import NotFound
from harness.ops.letters.cause_queries import Cause, State
from harness.ops.letters.causes import CauseReader, count_causes
from tests.ops.console.conftest import Console
from tests.rigs.dead_letters import SERVICE, Place

VIEW, PAYLOAD = Permission.view, Permission.view_payload


@pytest.fixture
def console(start: Callable[..., Console]) -> Console:
    """Jobs of the tenant "secret" need the highest clearance, all others none."""

    def levels(session: Any, jobs: Any) -> dict[int, int]:
        return {job.id: 3 if job.tenant == "secret" else 0 for job in jobs}

    return start(levels=levels)


def age(place: Place, *letters: int) -> None:
    """Age the failures and their counters by an hour."""
    count_causes(place.database, place.store, SERVICE)
    ago = timedelta(hours=1)
    for table, column in (("dead_letters", "updated_at"), ("dead_letters", "created_at"), ("cause_tenants", "died_at"),
                          ("cause_tenants", "first_at"), ("cause_deaths", "slot")):  # fmt: skip
        chosen = "WHERE id = ANY(:letters)" if table == "dead_letters" else ""
        place.run(f"UPDATE core.{table} SET {column} = {column} - :ago {chosen}", ago=ago, letters=[*letters])
    place.run("""
        UPDATE core.dead_letters SET lineage = (
            SELECT jsonb_agg(e || jsonb_build_object('at', CAST(e ->> 'at' AS timestamptz) - :ago))
            FROM jsonb_array_elements(lineage) e
        ) WHERE lineage <> '[]'""", ago=ago)  # fmt: skip


def plain(cause: Cause) -> Cause:
    """Omit the fields that only the counters have: closed counts and the last success."""
    return replace(cause, resolved=0, discarded=0, succeeded_at=None)


def test_computed_causes_match_counters(console: Console, place: Place) -> None:
    old = [place.dead(f"old-{n}", tenant="A", error="Refused") for n in range(3)]
    blocking = place.dead("front", tenant="A", task="mail", ordering_key="k", sequence=1)
    place.run("INSERT INTO core.order_places VALUES (:id, 'billing', 'k', '3', 1, true)", id=blocking)
    place.wait("behind", "mail")
    place.run("UPDATE core.inbox SET ordering_key = 'k', sequence = 2, tenant = 'A'")
    doubt = place.dead("doubt", tenant="B", reason=Reason.outcome_unknown)
    again = place.dead("again", tenant="B", task="refund")
    replay(place.database, place.store, SERVICE, again, "ann", place.events)
    place.run("DELETE FROM core.inbox WHERE job_id = 'again'")
    place.dead("again", tenant="B", task="refund")
    age(place, *old, blocking, doubt, again)
    replay(place.database, place.store, SERVICE, old[0], "ann", place.events)
    place.dead("now", tenant="B", task="fresh")
    count_causes(place.database, place.store, SERVICE)

    low, high = (CauseReader(console.reader(VIEW, PAYLOAD, clearance=level)) for level in (1, 3))
    expected = [plain(cause) for cause in high.find()]
    assert {cause.state for cause in expected} == {
        State.still_failing, State.blocked, State.failed_again, State.in_doubt, State.replaying,
    }  # fmt: skip
    assert [plain(cause) for cause in low.find()] == expected
    assert low.names() == high.names()
    once = [cause for cause in expected if cause.task != "refund"]  # repeat failures count once
    assert low.bars(once) == high.bars(once)
    for cause in expected:
        assert plain(low.get(cause.id)) == cause
        assert low.affected(cause) == high.affected(cause)
    filters: tuple[dict[str, Any], ...] = (
        {"task": "mail"}, {"reason": Reason.outcome_unknown}, {"words": "ANSWER"}, {"newer": 60.0}, {"tenant": "B"},
        {"muted": True}, {"closed": True}, {"limit": 2}, {"limit": 2, "offset": 2},
    )  # fmt: skip
    for which in filters:
        found = [[cause.id for cause in reader.find(**which)] for reader in (low, high)]
        assert found[0] == found[1], which


def test_causes_omit_hidden_dead_letters(console: Console, place: Place) -> None:
    seen, mixed = place.dead("a", tenant="A"), place.dead("b", tenant="secret")
    place.dead("c", tenant="secret", task="mail")
    count_causes(place.database, place.store, SERVICE)
    low, high = (CauseReader(console.reader(VIEW, PAYLOAD, clearance=level)) for level in (2, 3))
    [cause] = low.find()
    assert (cause.open, cause.newest) == (1, seen)
    assert (high.get(cause.id).open, high.get(cause.id).newest) == (2, mixed)
    assert low.affected(cause) == [("A", 1)]
    assert sum(low.bars([cause])[cause.id]) == 1
    assert low.names() == (["pay"], ["A"], 1)
    [hidden] = high.find(task="mail")
    with pytest.raises(NotFound):
        low.get(hidden.id)
    assert "secret" not in repr((low.find(), low.names()))


@pytest.mark.parametrize(
    ("age", "read", "expected"),
    [
        ("0", 200, ">3 other causes<"),
        ("0", 4, ">At least 2 other causes<"),
        ("1 day", 4, ">At least 4 causes with no recent failures<"),
    ],
)
def test_overview_accounts_for_causes_beyond_its_limits(console, place, monkeypatch, age, read, expected):
    monkeypatch.setattr("harness.ops.console.views.overview.MAX_CAUSES", 2)
    monkeypatch.setattr("harness.ops.console.views.overview.MAX_READ", read)
    for number in range(5):
        place.dead(f"j{number}", task=f"task{number}")
    count_causes(place.database, place.store, SERVICE)
    place.run("UPDATE core.cause_tenants SET died_at = died_at - CAST(:age AS interval)", age=age)
    assert expected in console.client(*Permission).get("/").text
