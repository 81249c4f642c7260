"""Editing a dead letter, and redirecting it to another task or queue."""

from __future__ import annotations

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from decimal import Decimal
from typing import Any

import pytest
from kombu.serialization import dumps, loads
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.arguments.redaction import MASK
from harness.failures.failure import Reason
from harness.ops.access.identity import Permission
from harness.store.audit import Action
from harness.store.fence import FenceState
from tests.ops.console.conftest import EVERYTHING, Console
from tests.rigs.dead_letters import Place, message

API = "/api/v1"


def in_inbox(place: Place, job_id: str, task: str = "pay") -> Any:
    return place.waiting(job_id, task)


def test_edit_creates_job_linked_to_original(console: Console, place: Place) -> None:
    letter = place.dead("order-1", tenant="A", message=message("order-1", args=[7], points="many"), ordering_key="k")
    client = console.client(*EVERYTHING, name="kim")
    form = client.get(f"{API}/dead-letters/{letter}/form").json()
    assert form["values"] == {"account": 7, "points": "many"}
    assert form["schema"]["required"] == ["account"]
    assert form["schema"]["properties"]["points"] == {"type": "integer"}
    url = f"{API}/dead-letters/{letter}/edit-and-replay"

    wrong = client.post(url, json={"arguments": {"account": 7, "points": "many"}, "note": "typo"})
    assert (wrong.status_code, wrong.json()["errors"][0]["argument"]) == (422, "points")
    assert client.post(url, json={"arguments": {"account": 7, "pints": 5}, "note": "typo"}).status_code == 422
    assert place.letter(letter).status == "pending_review"

    key = {"Idempotency-Key": "once"}
    for _ in range(2):
        done = client.post(url, json={"arguments": {"account": 7, "points": 5}, "note": "typo", "seen": 0}, headers=key)
        assert (done.status_code, done.json()["job_id"]) == (202, f"order-1~{letter}")
    row = in_inbox(place, f"order-1~{letter}")
    assert json.loads(row.message.body)[:2] == [[], {"account": 7, "points": 5}]
    assert (row.message.headers["id"], row.correlation_id, row.ordering_key) == (row.job_id, None, "k")
    assert (place.letter(letter).status, place.state("order-1")) == ("discarded", FenceState.DEAD)
    [edited] = [row for row in place.run("SELECT * FROM core.audit_log") if row.action == "edited"]
    assert edited.details["before"]["kwargs"] == {"points": MASK}
    assert edited.details["after"]["kwargs"] == {"account": MASK, "points": MASK}
    assert edited.details["changed"] == ["points"]
    assert client.post(url, json={"arguments": {"account": 7}, "note": "again"}).status_code == 409


@pytest.mark.parametrize("reason", [Reason.conflict, Reason.outcome_unknown])
def test_edit_rejects_unknown_outcome(console: Console, place: Place, reason: Reason) -> None:
    letter = place.dead("a", tenant="A", reason=reason)
    unknown = place.dead("b", tenant="A", task="gone")
    client = console.client(*EVERYTHING)
    for number, why in ((letter, "its arguments cannot be edited"), (unknown, "This app has no job 'gone'")):
        assert client.get(f"{API}/dead-letters/{number}/form").status_code == 409
        url, body = f"{API}/dead-letters/{number}/edit-and-replay", {"arguments": {"account": 1}, "note": "x"}
        sent = client.post(url, json=body)
        assert (sent.status_code, why in sent.json()["detail"]) == (409, True), sent.text
    assert place.one("SELECT count(*) FROM core.inbox") == 0


def test_replay_redirects_removed_task(console: Console, place: Place) -> None:
    letter, taken = (place.dead(job_id, tenant="A", task="old.pay") for job_id in ("a", "b"))
    place.done("b")  # `pay` already has a job with the ID b
    body = place.letter(letter).message.body
    mere, client = console.client(Permission.view, Permission.replay), console.client(*EVERYTHING, name="kim")
    where = {"to_task": "pay", "to_queue": "new"}
    assert mere.post(f"{API}/dead-letters/{letter}/replay", json=where).status_code == 403
    assert client.post(f"{API}/dead-letters/{letter}/replay", json={"to_task": "nope"}).status_code == 422
    assert client.post(f"{API}/dead-letters/{taken}/replay", json=where).status_code == 409
    assert client.post(f"{API}/dead-letters/{letter}/replay", json=where).status_code == 202
    row = in_inbox(place, "a")
    assert (row.message.body, row.message.queue, row.message.headers["task"]) == (body, "new", "pay")
    assert (place.state("a"), place.state("a", "old.pay")) == (FenceState.WAITING, None)
    [replayed] = [row for row in place.run("SELECT * FROM core.audit_log") if row.action == "replayed"]
    assert replayed.details["task"] == {"from": "old.pay", "to": "pay"}
    assert replayed.details["queue"] == {"from": "payments", "to": "new"}

    with place.database.begin() as session:  # it fails again, and is the same dead letter
        place.store.inbox.remove(session, row.key)
    assert place.dead("a", tenant="A") == letter
    assert client.post(f"{API}/dead-letters/{letter}/replay").status_code == 202
    assert in_inbox(place, "a").message.queue == "new"


def test_on_begin_comes_before_handler_and_levels(start: Any, place: Place) -> None:
    seen: list[Any] = []

    def begin(session: Session, tenant: str | None) -> None:
        seen.append(tenant)

    def levels(session: Session, jobs: Any) -> dict[int, int]:
        seen.append("levels")
        return dict.fromkeys((job.id for job in jobs), 0)

    console = start(on_begin=begin, levels=levels)

    @console.harness.job(name="note", shared=False)
    def note(session: Session) -> None:
        seen.append("handler")

    place.dead("a", tenant="A")
    assert len(console.client(Permission.view, clearance=0).get(f"{API}/dead-letters").json()["rows"]) == 1
    assert seen == ["A", "levels"]
    note.apply(headers={"harness_tenant": "B"})
    assert seen[2:] == ["B", "handler"]


def test_handlers_search_path_does_not_reach_the_harness(console: Console, place: Place) -> None:
    letter = place.dead("a", tenant="A")
    with place.database.begin() as session:
        session.execute(text("SET LOCAL search_path = nowhere"))  # as `on_begin` might set it
        place.store.dead_letters.resolve(session, place.letter(letter).key, "worker")
        place.store.dead_letters.audit_action(session, place.letter(letter), "kim", Action.viewed)
    assert place.letter(letter).resolved_at is not None


def test_concurrent_edit_and_replay_run_one_job(console: Console, place: Place) -> None:
    """The second caller gets an error, and one job runs."""
    for number in range(5):
        letter = place.dead(f"r{number}", tenant="A")
        start = threading.Barrier(2)

        def send(what: tuple[str, Any], letter: int = letter, start: threading.Barrier = start) -> int:
            client = console.client(*EVERYTHING, name=what[0])
            start.wait(30)
            return int(client.post(f"{API}/dead-letters/{letter}/{what[0]}", json=what[1]).status_code)

        acts = [("replay", {"seen": 0}), ("edit-and-replay", {"arguments": {"account": 1}, "note": "x", "seen": 0})]
        with ThreadPoolExecutor(2) as people:
            assert sorted(people.map(send, acts)) == [202, 409]
        assert place.one(f"SELECT count(*) FROM core.inbox WHERE job_id LIKE 'r{number}%'") == 1


@pytest.mark.parametrize(
    ("serializer", "stored", "typed", "expected"),
    [
        ("json", [Decimal("1.10"), Decimal("2.20")], ["2.20"], [Decimal("2.20")]),
        ("json", [{"net": Decimal("1.10")}], [0, {"net": "1.10"}], [0, {"net": Decimal("1.10")}]),
        ("json", [Decimal("1.10"), 5], [5, "1.10"], [5, Decimal("1.10")]),
        (
            "json",
            [{"net": Decimal("1.10"), "n": 1}, {"net": Decimal("2.20"), "n": 2}],
            [{"net": "2.20", "n": 3}],
            [{"net": Decimal("2.20"), "n": 3}],
        ),
        ("pickle", {1: "kept", 2: "old"}, {"1": "kept", "2": "new"}, {1: "kept", 2: "new"}),
    ],
    ids=["removed", "inserted", "reordered", "moved-and-edited", "integer-keys"],
)
def test_edit_keeps_untouched_items_of_a_changed_argument(console, place, serializer, stored, typed, expected):
    console.celery.conf.accept_content = [serializer]

    @console.harness.job(name="book", shared=False)
    def book(lines: Any) -> None: ...

    kind, encoding, body = dumps([[stored], {}, {}], serializer)
    body = body.encode() if isinstance(body, str) else body
    sent = replace(message("a", "book"), body=body, content_type=kind, content_encoding=encoding)
    url = f"{API}/dead-letters/{place.dead('a', 'book', message=sent)}/edit-and-replay"
    done = console.client(*EVERYTHING).post(url, json={"arguments": {"lines": typed}, "note": "x"})
    edited = place.waiting(done.json()["job_id"], "book").message
    assert loads(edited.body, kind, encoding, accept=[kind])[1] == {"lines": expected}


def test_edit_sends_no_mask_in_place_of_a_secret(console: Console, place: Place) -> None:
    @console.harness.job(name="call", shared=False)
    def call(url: str, title: str) -> None: ...

    letter = place.dead("a", "call", message=message("a", "call", url="https://u:hunter22@old/", title="x"))
    client = console.client(*EVERYTHING)
    assert client.get(f"{API}/dead-letters/{letter}/form").json()["masked_arguments"] == ["/url"]
    url = f"{API}/dead-letters/{letter}/edit-and-replay"
    for masked in (f"https://u:{MASK}@new/", f"https://u:{'%2A' * 10}@new/"):
        body = {"arguments": {"url": masked, "title": MASK}, "literal": ["/title"], "note": "x"}
        refused = client.post(url, json=body)
        assert (refused.status_code, "at /url." in refused.json()["detail"]) == (409, True)
    assert client.post(url, json=body | {"arguments": {"url": MASK, "title": MASK}}).status_code == 202
    sent = json.loads(in_inbox(place, f"a~{letter}", "call").message.body)[1]
    assert sent == {"url": "https://u:hunter22@old/", "title": MASK}


def test_edit_keeps_every_digit_of_a_decimal(console: Console, place: Place) -> None:
    @console.harness.job(name="book", shared=False)
    def book(amounts: list[Decimal], rate: float, extra: Any) -> None: ...

    letter = place.dead("a", "book", message=message("a", "book", amounts=[], rate=1, extra=1))
    body = '{"note": "x", "arguments": {"amounts": [12345678901234567.10, 2.50], "rate": 1.10, "extra": 2.50}}'
    url, headers = f"{API}/dead-letters/{letter}/edit-and-replay", {"Content-Type": "application/json"}
    assert console.client(*EVERYTHING).post(url, content=body, headers=headers).status_code == 202
    sent = loads(in_inbox(place, f"a~{letter}", "book").message.body, "application/json", "utf-8")[1]
    assert repr(sent) == repr(
        {"amounts": [Decimal("12345678901234567.10"), Decimal("2.50")], "rate": 1.1, "extra": 2.5}
    )
