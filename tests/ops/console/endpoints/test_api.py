"""The HTTP API's responses, errors and idempotency keys."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from pydantic import TypeAdapter
from starlette.testclient import TestClient

from harness import Harness
from harness.arguments.attached import Attached
from harness.ops.access.identity import Permission
from harness.ops.console.app import MAX_REQUEST_BYTES, create_app
from harness.store.fence import FenceState
from tests.ops.console.conftest import EVERYTHING, Console
from tests.rigs.dead_letters import Place, message

API = "/api/v1"
VIEW, PAYLOAD, PLATFORM = Permission.view, Permission.view_payload, Permission.platform


def test_search_that_cannot_name_an_argument_says_that_there_may_be_more(console: Console, place: Place) -> None:
    client = console.client(VIEW, PAYLOAD)
    place.dead("order-1", tenant="A")
    assert "x-truncated" not in client.get(f"{API}/dead-letters?argument=account:7").headers
    place.dead("order-2", task="renamed", tenant="A", message=message("order-2", "renamed", [7]))
    place.run("""UPDATE core.dead_letters SET payload = '{"args": [7], "kwargs": {}}' WHERE task = 'renamed'""")
    assert client.get(f"{API}/dead-letters?argument=account:7").headers["x-truncated"] == "true"


def test_dead_letters_are_found_by_each_filter(console: Console, place: Place) -> None:
    console.harness.tasks()
    wanted = place.dead("order-1", tenant="A", correlation_id="c-1")
    place.dead("order-2", tenant="B", task="mail", error="Refused")
    unnamed = place.dead("order-3", tenant="C")
    place.run("""UPDATE core.dead_letters SET payload = '{"args": [9, 50], "kwargs": {}}' WHERE id = :id""", id=unnamed)
    client = console.client(VIEW, PAYLOAD)

    def found(**query: Any) -> list[int]:
        got = client.get(f"{API}/dead-letters", params=query)
        assert got.status_code == 200, got.text
        assert got.headers["x-total-count"] == str(len(got.json()["rows"]))
        return [row["id"] for row in got.json()["rows"]]

    assert len(found()) == 3
    for query in (
        {"tenant": "A"}, {"job_id": "order-1"}, {"correlation_id": "c-1"}, {"argument": "account:7", "tenant": "A"},
        {"consumer": "billing/pay", "queue": "payments", "reason": "exhausted", "tenant": "A", "status": "all"},
    ):  # fmt: skip
        assert found(**query) == [wanted], query
    assert found(argument="account:9") == found(argument=["account:9", "points:50"]) == [unnamed]
    assert found(argument="points:9") == found(status="discarded") == found(until="2020-01-01T00:00:00Z") == []
    assert len(found(error="refus")) == 1
    assert client.get(f"{API}/dead-letters?argument=account").status_code == 422


def test_dead_letter_message_and_job_routes(console: Console, place: Place) -> None:
    sent = message("a/b#1", account=7)
    letter = place.dead("a/b#1", message=sent)
    client = console.client(VIEW, PAYLOAD, PLATFORM)
    details = client.get(f"{API}/dead-letters/{letter}").json()
    assert details["row"]["arguments"] == {"args": [], "kwargs": {"account": 7}}
    assert (details["advice"]["safe"], details["fence"], details["row"]["known"]) == ("Yes", "dead", True)
    raw = client.get(f"{API}/dead-letters/{letter}/message")
    assert (raw.content, raw.headers["content-type"]) == (sent.body, "application/octet-stream")
    [life] = client.get(f"{API}/jobs/a%2Fb%231").json()
    assert (life["job_id"], life["state"], life["dead_letter"]["id"]) == ("a/b#1", "dead", letter)
    for path in ("causes", "inbox", "keys", "heartbeats", "schedule", "metrics"):
        assert client.get(f"{API}/{path}").status_code == 200, path


def test_inbox_pagination_is_stable_under_changes(console: Console, place: Place) -> None:
    for number in range(5):
        place.wait(f"j{number}")
        letter = place.dead(f"dead-{number}", ordering_key=f"k{number}", sequence=1)
        place.run(f"INSERT INTO core.order_places VALUES (:id, 'billing', 'k{number}', '3', 1, true)", id=letter)
    client = console.client(VIEW, PAYLOAD, PLATFORM)
    for path, name, gone in (
        ("inbox", "job_id", "DELETE FROM core.inbox WHERE job_id = 'j1'"),
        ("keys", "ordering_key", "UPDATE core.dead_letters SET status = 'replayed', resolved_at = now() WHERE id = 2"),
    ):
        got, seen = client.get(f"{API}/{path}?limit=2"), []
        place.run(gone)  # the last row of this page
        while True:
            seen.append([row[name] for row in got.json()])
            if "next" not in got.links:
                break
            got = client.get(f"{API}/{path}{got.links['next']['url']}")
        assert [row[-1] for page in seen for row in page] == ["0", "1", "2", "3", "4"]
        assert [len(page) for page in seen] == [2, 2, 1]
        for wrong in ("x", "2026-01-01", "2026-01-01~-1", "~1", f"2026-01-01~{2**63}"):
            assert client.get(f"{API}/{path}", params={"after": wrong}).status_code == 422, wrong


def test_attachment_download_is_exact(start: Callable[..., Console], place: Place, tmp_path: Path) -> None:
    console = start(attach_store=tmp_path.as_uri(), attach_above=10)
    large, small = console.harness.attach(b"report" * 500_000), Attached.of(b"few")
    references = [TypeAdapter(Attached[bytes]).dump_python(each, mode="json") for each in (large, small)]
    letter = place.dead("a", tenant="A", message=message("a", None, references, account=7))
    client = console.client(VIEW, PAYLOAD)
    url = f"{API}/dead-letters/{letter}/attached"
    for content, sha256 in ((b"report" * 500_000, large.sha256), (b"few", small.sha256)):
        got = client.get(f"{url}/{sha256}")
        assert (got.status_code, got.headers["content-type"]) == (200, "application/octet-stream")
        assert got.content == content
    assert client.get(f"{url}/{'0' * 64}").status_code == 404
    assert [action for action, *_ in place.audit(letter)] == ["viewed", "viewed"]
    assert console.client(VIEW).get(f"{url}/{small.sha256}").status_code == 403
    [stored] = tmp_path.rglob("*.attached")
    stored.write_bytes(b"REPORT" * 500_000)
    with pytest.raises((OSError, ExceptionGroup)) as raised:  # older Starlette wraps it in a group
        client.get(f"{url}/{large.sha256}")
    assert "does not match its SHA-256" in repr(raised.value)
    stored.unlink()
    assert "no longer exists" in client.get(f"{url}/{large.sha256}").json()["detail"]


def test_replay_and_discard_routes(console: Console, place: Place) -> None:
    first, second = place.dead("a", tenant="A"), place.dead("b", tenant="A")
    client = console.client(VIEW, Permission.replay, Permission.discard, name="kim")
    done = client.post(f"{API}/dead-letters/{first}/replay", json={"note": "provider is back"})
    assert (done.status_code, done.json()) == (202, {"dead_letter_id": first, "result": "replayed"})
    assert client.get(done.headers["location"]).json()["in_inbox"] is True
    assert ("replayed", "kim", "provider is back") in place.audit(first)
    assert client.post(f"{API}/dead-letters/{first}/replay").status_code == 409
    for body in ({}, {"note": ""}, {"note": " "}, {"note": "x", "nope": 1}):
        assert client.post(f"{API}/dead-letters/{second}/discard", json=body).status_code == 422, body
    assert client.post(f"{API}/dead-letters/{second}/discard", json={"note": "x", "seen": 1}).status_code == 409
    assert client.post(f"{API}/dead-letters/{second}/discard", json={"note": "x", "seen": 0}).status_code == 200
    assert (place.state("a"), place.state("b")) == (FenceState.WAITING, FenceState.DEAD)


def test_idempotency_key_deduplicates_request(console: Console, place: Place) -> None:
    letter = place.dead("a", tenant="A")
    client, other = (console.client(VIEW, Permission.replay, name=name) for name in ("kim", "eve"))
    url, key = f"{API}/dead-letters/{letter}/replay", {"Idempotency-Key": "k1"}
    start = threading.Barrier(4)

    def send(_: int) -> tuple[int, Any]:
        start.wait(30)
        got = client.post(url, headers=key)
        return got.status_code, got.json()

    with ThreadPoolExecutor(4) as people:
        answers = list(people.map(send, range(4)))
    assert answers == [(202, {"dead_letter_id": letter, "result": "replayed"})] * 4
    assert place.letter(letter).replays == 1

    place.run("DELETE FROM core.inbox")  # it could be replayed again
    assert client.post(url, headers=key).status_code == 202
    assert place.letter(letter).replays == 1
    assert client.post(url, headers=key, json={"note": "another request"}).status_code == 422
    assert other.post(url, headers=key).status_code == 202  # keys are per actor
    assert place.letter(letter).replays == 2


def test_concurrent_replay_rejects_one_caller(console: Console, place: Place) -> None:
    letter = place.dead("a", tenant="A")
    clients = [console.client(VIEW, Permission.replay, name=name) for name in ("kim", "eve")]
    start = threading.Barrier(2)

    def send(client: Any) -> int:
        start.wait(30)
        return int(client.post(f"{API}/dead-letters/{letter}/replay", json={"seen": 0}).status_code)

    with ThreadPoolExecutor(2) as people:
        assert sorted(people.map(send, clients)) == [202, 409]
    assert place.letter(letter).replays == 1


def test_other_tenants_dead_letter_returns_404(start: Callable[..., Console], place: Place) -> None:
    console = start(levels=lambda session, jobs: {job.id: 2 for job in jobs})
    letter, foreign = place.dead("a", tenant="A"), place.dead("b", tenant="B")
    client = console.client(*EVERYTHING - {PLATFORM}, tenants={"A"}, clearance=1)
    answers = set()
    for number in (letter, foreign, 10**9):
        for path, body in (("", None), ("/message", None), ("/replay", {}), ("/discard", {"note": "x"})):
            url = f"{API}/dead-letters/{number}{path}"
            got = client.get(url) if body is None else client.post(url, json=body)
            answers.add((got.status_code, got.text, got.headers["content-type"]))
            assert got.elapsed.total_seconds() >= 0.1
    for job_id in ("a", "b", "c"):
        got = client.get(f"{API}/jobs/{job_id}")
        answers.add((got.status_code, got.text, got.headers["content-type"]))
    [(status, text, content_type)] = answers
    assert (status, content_type) == (404, "application/problem+json")
    assert "It is not for you" not in text
    assert [place.audit(number) for number in (letter, foreign)] == [[], []]


def test_read_fails_if_it_cannot_be_audited(console: Console, place: Place) -> None:
    letter = place.dead("a", tenant="A")
    client = console.client(VIEW, PAYLOAD)
    place.run("ALTER TABLE core.audit_log ADD CONSTRAINT full_disk CHECK (action <> 'viewed') NOT VALID")
    refused = client.get(f"{API}/dead-letters/{letter}")
    assert (refused.status_code, refused.headers["retry-after"]) == (503, "5")
    assert refused.json()["title"] == "Audit log unavailable"


@pytest.mark.parametrize("is_chunked", [False, True])
@pytest.mark.parametrize(("size", "status"), [(MAX_REQUEST_BYTES, 422), (MAX_REQUEST_BYTES + 1, 413)])
def test_size_limit_applies_before_sign_in_and_keeps_the_security_headers(size, status, is_chunked) -> None:
    with Celery("limit", broker="memory://", set_as_current=False) as app:
        harness = Harness(app, database_url="postgresql://ann@127.0.0.1:1/none")
        with closing(harness), TestClient(create_app(harness), base_url="http://localhost") as client:
            body = b"&".join([b"a=" + b"x" * 500_000] * 8)[:size]
            headers = {"Content-Type": "application/x-www-form-urlencoded", "Sec-Fetch-Site": "same-origin"}
            answer = client.post("/sign-in", content=iter([body]) if is_chunked else body, headers=headers)
    assert (len(body), answer.status_code, answer.headers["X-Content-Type-Options"]) == (size, status, "nosniff")


def test_oversized_request_is_rejected(console: Console, place: Place) -> None:
    letter = place.dead("a", tenant="A")
    client = console.client(VIEW, Permission.discard)
    assert client.post(f"{API}/dead-letters/{letter}/discard", json={"note": "x" * 10_000_000}).status_code == 413


@pytest.mark.slow
@pytest.mark.parametrize("text", ["%00", "%ff", "'; DROP TABLE core.inbox; --", "%ed%a0%80", "..%2F..%2Fetc"])
def test_untrusted_strings_stay_inert(console: Console, place: Place, text: str) -> None:
    client = console.client(*EVERYTHING)
    for url in (f"jobs/{text}", f"dead-letters?error={text}", f"audit?actor={text}", f"dead-letters?argument=a:{text}"):
        assert client.get(f"{API}/{url}").status_code in (200, 404, 422), url
    assert place.one("SELECT count(*) FROM core.inbox") == 0
