"""`Admin` enforces tenants, levels and permissions consistently in lists and details."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from harness.ops.access import scope
from harness.ops.access.identity import Permission
from harness.ops.errors import Forbidden, NotFound
from harness.ops.letters import reading as reading
from harness.ops.letters.causes import CauseReader, count_causes
from harness.store.dead_letter_search import Filter
from harness.store.waiting import JobFilter
from tests.ops.console.conftest import EVERYTHING, Console
from tests.rigs.dead_letters import SERVICE, Place

VIEW, PAYLOAD, PLATFORM, AUDIT = Permission.view, Permission.view_payload, Permission.platform, Permission.audit


def test_tenants_see_their_own_rows_and_only_the_platform_sees_the_rest(console: Console, place: Place) -> None:
    of_a, of_b = place.dead("a", tenant="A"), place.dead("b", tenant="B")
    of_nobody, foreign = place.dead("c"), place.dead("d", service="shop", tenant="A")
    count_causes(place.database, place.store, SERVICE)
    every = {
        "A": (console.reader(VIEW, tenants={"A"}), {of_a}),
        "both": (console.reader(VIEW, tenants={"A", "B"}), {of_a, of_b}),
        "all": (console.reader(VIEW), {of_a, of_b}),
        "none": (console.reader(VIEW, tenants=set()), set()),
        "platform": (console.reader(VIEW, PLATFORM, tenants={"A"}), {of_a, of_b, of_nobody}),
    }
    for name, (reader, seen) in every.items():
        page = reader.letters.find(Filter())
        assert ({row.id for row in page.rows}, page.total) == (seen, len(seen)), name
        assert sum(cause.open for cause in CauseReader(reader).find()) == len(seen), name
        for letter_id in (of_a, of_b, of_nobody, foreign, 10**9):
            if letter_id in seen:
                assert reader.letters.get(letter_id).row.id == letter_id
            else:
                with pytest.raises(NotFound, match="No such dead letter"):
                    reader.letters.get(letter_id)
    looked = place.run("SELECT letter_id, count(*) FROM core.audit_log WHERE action = 'viewed' GROUP BY 1 ORDER BY 1")
    assert [tuple(row) for row in looked] == [(of_a, 4), (of_b, 3), (of_nobody, 1)]


def test_jobs_inbox_keys_and_audit_are_tenant_scoped(console: Console, place: Place) -> None:
    letter = place.dead("a", tenant="A", ordering_key="k", sequence=1)
    place.run("INSERT INTO core.order_places VALUES (:letter, 'billing', 'k', '3', 1, true)", letter=letter)
    place.wait("free")
    place.run("UPDATE core.inbox SET tenant = 'B'")
    mine, theirs = (
        console.reader(*EVERYTHING - {PLATFORM}, tenants={"A"}),
        console.reader(*EVERYTHING - {PLATFORM}, tenants={"B"}),
    )

    assert [life.job_id for life in mine.jobs.get("a")] == ["a"]
    assert [row["letter_id"] for row in mine.jobs.blocked_keys()] == [letter]
    mine.letters.get(letter)
    assert [row["action"] for row in mine.audit_log.find()] == ["viewed", "viewed"]  # the job, then the dead letter
    assert mine.jobs.find(JobFilter()) == []

    assert [row["job_id"] for row in theirs.jobs.find(JobFilter())] == ["free"]
    assert theirs.jobs.blocked_keys() == []
    assert [row["details"] for row in theirs.audit_log.find()] == [{"job_ids": ["free"]}]
    for reader, job_id in ((theirs, "a"), (mine, "free"), (mine, "never was")):
        with pytest.raises(NotFound, match="No such job"):
            reader.jobs.get(job_id)


def test_user_content_requires_view_payload(console: Console, place: Place) -> None:
    secret = "order-of-kim"
    letter = place.dead(secret, tenant="A", ordering_key=secret, correlation_id=secret, error="Timeout")
    place.run(
        "UPDATE core.dead_letters SET error_message = :s, traceback = :s, payload = to_jsonb(CAST(:s AS text))",
        s=secret,
    )
    place.wait(secret + "2")
    place.run("UPDATE core.inbox SET tenant = 'A'")
    reader = console.reader(VIEW)
    for shown in (
        reader.letters.find(Filter()),
        reader.letters.get(letter),
        CauseReader(reader).find(),
        reader.jobs.find(JobFilter()),
        reader.jobs.blocked_keys(),
    ):
        assert secret not in repr(shown)
    for which in (Filter(error="kim"), Filter(arguments=(("account", 7),))):
        with pytest.raises(Forbidden, match="view_payload"):
            reader.letters.find(which)
    with pytest.raises(Forbidden, match="view_payload"):
        reader.letters.message(letter)
    assert repr(console.reader(VIEW, PAYLOAD).letters.get(letter)).count(secret) > 3
    with pytest.raises(Forbidden, match="permission view"):
        console.reader().letters.find(Filter())


def test_pagination_is_bidirectional_with_bounded_total(
    console: Console, place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reading, "MAX_COUNT", 5)
    ids = [place.dead(f"j{n}", tenant="A") for n in range(5)]
    reader = console.reader(VIEW)
    first = reader.letters.find(Filter(), limit=2)
    second = reader.letters.find(Filter(), limit=2, before=first.older)
    last = reader.letters.find(Filter(), limit=2, before=second.older)
    assert [[row.id for row in page.rows] for page in (first, second, last)] == [ids[:2:-1], ids[2:0:-1], ids[:1]]
    assert (first.newer, last.older, first.total, first.truncated) == (None, None, 5, False)
    assert reader.letters.find(Filter(), limit=2, after=last.newer).rows == second.rows
    place.dead("one more", tenant="A")
    assert (reader.letters.find(Filter()).total, reader.letters.find(Filter()).truncated) == (5, True)


LEVELS = st.sampled_from([0, 1, 2, 3, 4, -1, None, "1", True, 1.0, "missing", "raises"])


@pytest.fixture
def leveled(start: Callable[..., Console], monkeypatch: pytest.MonkeyPatch) -> Console:
    """Start a console with a level per account, which may differ from the level in the message."""
    monkeypatch.setattr(scope, "NOT_FOUND_AFTER", 0.0)
    known: dict[int, Any] = {}

    def levels(session: Any, jobs: Any) -> dict[int, Any]:
        session.execute(scope.text("SET LOCAL statement_timeout = '1s'; CREATE TEMP TABLE was_here ()"))
        found = {}
        for job in jobs:
            level = known[job.arguments["account"]]
            if level == "raises":
                session.execute(scope.text("SELECT 1 FROM no_such_table"))
            if level != "missing":
                found[job.id] = level
        return found

    made = start(levels=levels, level_argument="level")
    made.known = known  # type: ignore[attr-defined]
    return made


@pytest.mark.slow
@settings(max_examples=25, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(rows=st.lists(st.tuples(LEVELS, LEVELS, st.sampled_from("AB")), min_size=1, max_size=8))
def test_list_and_detail_agree_on_visibility(leveled: Console, place: Place, rows: list[tuple[Any, Any, str]]) -> None:
    place.run("DELETE FROM core.dead_letters")
    leveled.known.clear()  # type: ignore[attr-defined]
    needed = {}
    for number, (live, embedded, tenant) in enumerate(rows):
        leveled.known[number] = live  # type: ignore[attr-defined]
        letter = place.dead(f"j{number}", tenant=tenant)
        kwargs = {"account": number} | ({} if embedded == "missing" else {"level": embedded})
        place.run(
            "UPDATE core.dead_letters SET payload = CAST(:payload AS jsonb) WHERE id = :id",
            payload=json.dumps({"args": [], "kwargs": kwargs}),
            id=letter,
        )
        needed[letter] = max(value if type(value) is int and 0 <= value <= 3 else 3 for value in (live, embedded))
    count_causes(place.database, place.store, SERVICE)
    for clearance in range(4):
        reader = leveled.reader(VIEW, AUDIT, clearance=clearance)
        expected = {letter for letter, level in needed.items() if level <= clearance}
        page = reader.letters.find(Filter())
        assert {row.id for row in page.rows} == expected
        assert (page.total, page.truncated) == (len(expected), False)
        assert sum(cause.open for cause in CauseReader(reader).find()) == len(expected)
        for letter in needed:
            if letter in expected:
                reader.letters.get(letter)
            else:
                with pytest.raises(NotFound):
                    reader.letters.get(letter)
        # Entries of deleted dead letters come from earlier examples.
        assert {row["letter_id"] for row in reader.audit_log.find(limit=1000)} & needed.keys() <= expected


def test_truncation_flag_is_exact(leveled: Console, place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reading, "MAX_COUNT", 5)
    monkeypatch.setattr(scope, "BATCH", 2)
    leveled.known.update({7: 0})  # type: ignore[attr-defined]
    place_letters = [place.dead(f"j{n}", tenant="A") for n in range(5)]
    place.run("""UPDATE core.dead_letters SET payload = '{"args": [], "kwargs": {"account": 7, "level": 0}}'""")
    reader = leveled.reader(VIEW, clearance=1)
    page = reader.letters.find(Filter(), limit=3)
    assert ([row.id for row in page.rows], page.total, page.truncated) == (place_letters[:1:-1], 5, False)
    newer = reader.letters.find(Filter(), limit=2, after=place_letters[0])
    assert [row.id for row in newer.rows] == [place_letters[2], place_letters[1]]
    place.dead("secret", tenant="A")  # its message has no level
    page = reader.letters.find(Filter(), limit=50)
    assert ([row.id for row in page.rows], page.total, page.truncated) == (place_letters[:0:-1], 4, True)
