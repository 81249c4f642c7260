"""Each webhook response, and what has been stored when it is sent."""

from __future__ import annotations

import asyncio
import json
import socket
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy.orm import Session

from harness import Harness, Http, UsageError
from harness.features.sources import server, webhooks
from harness.testing import Jobs
from tests.features.sources.webhooks import JSON, Answer, living, make, one, post, signed
from tests.rigs.workers import ROOT, State, until


@pytest.fixture
def harness(database: str) -> Iterator[Harness]:
    made = make(database)
    yield made
    made.close()


@pytest.fixture
def state(database: str) -> Iterator[State]:
    made = State(database)
    yield made
    made.close()


def test_concurrent_deliveries_share_transactions(harness: Harness, state: State) -> None:
    lines = (ROOT / "examples/github_ledger/deliveries.ndjson").read_bytes().splitlines()
    deliveries = [json.loads(line) for line in lines]

    async def run() -> list[Answer]:
        async with living(harness.webhooks()) as app:
            bodies = [json.dumps(one["payload"]).encode() for one in deliveries]
            asked = [
                post(app, [body[:100], body[100:]], signed(body, secret, event=one["event"], delivery=one["id"]))
                for secret in ("new", "old")  # each comes twice, the second time signed with the old secret
                for one, body in zip(deliveries, bodies, strict=True)
            ]
            return await asyncio.gather(*asked)

    assert {status for status, _, _ in asyncio.run(run())} == {200}
    rows = state.sql("SELECT job_id, body, ordering_key, xmin::text AS transaction FROM core.inbox")
    assert {row.job_id: json.loads(bytes(row.body))[1] for row in rows} == {
        one["id"]: {"event": one["event"], "payload": one["payload"]} for one in deliveries if one["event"] != "ping"
    }
    assert len({row.transaction for row in rows}) < len(rows) / 2


def test_rejected_request_is_not_stored(harness: Harness, state: State) -> None:
    body = b'{"a": 1}'
    good = signed(body, event="push")
    asked: list[tuple[int, str, dict[str, Any]]] = [
        (401, "does not match", {"headers": signed(body, "other")}),
        (401, "no signature", {"headers": JSON}),
        (404, "No webhook", {"path": "/gitlab"}),
        (405, "POST", {"method": "GET"}),
        (415, "must be application/json", {"headers": good | {"content-type": "text/xml"}}),
        (415, "Content-Encoding is not supported", {"headers": good | {"content-encoding": "gzip"}}),
        (413, "exceeds the limit", {"headers": good | {"content-length": "99999999999"}}),
    ]

    async def run() -> list[Answer]:
        async with living(harness.webhooks()) as app:
            return [await post(app, [body], **({"headers": good} | more)) for _, _, more in asked]

    answers = asyncio.run(run())
    assert [(status, part in text) for (_, part, _), (status, _, text) in zip(asked, answers, strict=True)] == [
        (status, True) for status, _, _ in asked
    ]
    assert answers[3][1]["allow"] == "POST"
    assert (state.sql("SELECT 1 FROM core.inbox"), state.letters()) == ([], [])


def test_setup_request_is_answered_and_unreadable_body_is_stored(harness: Harness, state: State) -> None:
    async def run() -> list[Answer]:
        async with living(harness.webhooks("github")) as app:
            return [
                await post(app, [b"{}"], signed(b"{}", event="ping")),
                await post(
                    app,
                    [b"<a/>"],
                    signed(b"<a/>", event="push", delivery="d1")
                    | {"authorization": "Basic x", "x-gitlab-token": "Basic y"},
                ),
                await post(app, [b"{}"], signed(b"{}", event="push", delivery="d2")),
                await post(app, [b'{"b": 1}'], signed(b'{"b": 1}', event="push", delivery="d2")),
            ]

    assert [(status, text) for status, _, text in asyncio.run(run())] == [(200, "pong\n"), *[(200, "")] * 3]
    unreadable, conflict = state.letters()
    assert (unreadable.job_id, unreadable.reason, bytes(unreadable.body)) == ("d1", "undecodable", b"<a/>")
    assert b"Basic" not in bytes(unreadable.headers)
    assert (conflict.reason, conflict.job_id.partition("#")[0]) == ("conflict", "d2")
    assert [row.job_id for row in state.sql("SELECT job_id FROM core.inbox")] == ["d2"]


def test_body_is_read_no_further_than_its_limit(database: str) -> None:
    small = make(database, max_bytes=1000)
    chunks = [b"x" * 400] * 50

    async def run() -> Answer:
        async with living(small.webhooks()) as app:
            answer = await post(app, chunks, signed(b"", event="push"))
            assert (app.requests, app.bytes) == (0, 0)
            return answer

    assert asyncio.run(run())[0] == 413
    small.close()


def test_outage_returns_503_and_overload_429(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    unavailable = make("postgresql://nobody@127.0.0.1:1/none")
    status, headers, text = one(unavailable.webhooks())
    assert (status, headers["retry-after"], "Retry later" in text) == (503, "10", True)
    unavailable.close()
    monkeypatch.setattr(webhooks, "MAX_REQUESTS", 0)
    status, headers, _ = one(harness.webhooks())
    assert (status, headers["retry-after"]) == (429, "2")


def test_server_handles_curl_and_slow_clients(
    harness: Harness, state: State, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    address = listener.getsockname()
    running = server.make_server(harness.webhooks())
    thread = threading.Thread(target=running.run, kwargs={"sockets": [listener]})
    thread.start()
    try:
        until(lambda: running.started, 20)
        # Each short timeout applies only to the client that is meant to exceed it.
        with monkeypatch.context() as patch:
            patch.setattr(server, "HEADER_TIMEOUT", 0.5)
            with socket.create_connection(address, 20) as idle:
                idle.sendall(b"POST /github HTTP/1.1\r\nHost: x\r\nX-Sl")
                assert idle.recv(100) == b"", "its headers did not end in time"
        with monkeypatch.context() as patch, socket.create_connection(address, 20) as slow:
            patch.setattr(webhooks, "BODY_TIMEOUT", 0.5)
            head = b"POST /github HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: 9\r\n\r\n{"
            slow.sendall(head)
            assert slow.recv(100).startswith(b"HTTP/1.1 408")
        for size, is_rejected in ((60_000, True), (32_000, False)):
            with socket.create_connection(address, 20) as whole:
                whole.sendall(b"POST /github HTTP/1.1\r\nHost: x\r\nX-A: " + b"b" * size + b"\r\n\r\n")
                assert whole.recv(100).startswith(b"HTTP/1.1 431") is is_rejected
        with socket.create_connection(address) as flood:
            flood.settimeout(20)
            flood.sendall(b"POST /github HTTP/1.1\r\n" + b"X-A: b\r\n" * 10_000)
            assert flood.recv(100).startswith(b"HTTP/1.1 4")
        body = tmp_path / "body"
        body.write_bytes(b'{"zen": "ok"}')
        headers = signed(body.read_bytes(), event="push", delivery="by-curl")
        command = ["curl", "--silent", "--data-binary", f"@{body}", f"http://127.0.0.1:{address[1]}/github"]
        command += [part for name, value in headers.items() for part in ("--header", f"{name}: {value}")]
        assert subprocess.run(command, capture_output=True, check=True).stdout == b""
        assert state.inbox("by-curl")
    finally:
        running.should_exit = True
        thread.join()


def test_webhooks_can_be_mounted_in_another_app(harness: Harness, state: State) -> None:
    from fastapi import FastAPI
    from fastapi.testclient import TestClient

    outer = FastAPI()
    outer.mount("/hooks", hooks := harness.webhooks())
    with TestClient(outer) as client:
        answer = client.post("/hooks/github", content=b"{}", headers=signed(b"{}", event="push", delivery="mounted"))
    hooks.close()
    assert (answer.status_code, answer.text) == (200, "")
    assert state.inbox("mounted")


def test_mounted_app_leaves_no_thread_on_a_tests_connection(harness: Harness, state: State) -> None:
    from fastapi import FastAPI
    from fastapi.testclient import TestClient

    outer = FastAPI()
    outer.mount("/hooks", harness.webhooks())
    headers = signed(b"{}", event="push", delivery="tested")
    before = set(threading.enumerate())
    for _ in range(2):
        with Session(harness.database.engine) as session, Jobs(harness, session) as jobs, TestClient(outer) as client:
            assert client.post("/hooks/github", content=b"{}", headers=headers).status_code == 200
            assert "webhooks" not in {thread.name for thread in set(threading.enumerate()) - before}
            assert [ran.job_id for ran in jobs.drain()] == ["tested"]
    assert not state.inbox("tested")


def test_app_stores_requests_in_a_second_lifespan(harness: Harness, state: State) -> None:
    from fastapi.testclient import TestClient

    hooks = harness.webhooks()
    for name in ("first", "second"):
        with TestClient(hooks) as client:
            response = client.post("/github", content=b"{}", headers=signed(b"{}", event="push", delivery=name))
        assert response.status_code == 200
        assert state.inbox(name)


def test_invalid_http_options_are_rejected(harness: Harness) -> None:
    for options, why in (
        ({"path": "github"}, "begin with a slash"),
        ({"verify": "secret"}, "Hmac.github"),
        ({"content_types": "text/xml"}, "Expected a list"),
        ({"max_bytes": 0}, "from 1 to"),
    ):
        with pytest.raises(UsageError, match=why):
            Http(**({"path": "/x", "verify": None} | options))
    with pytest.raises(UsageError, match="POST /github is already read by the source 'github'"):
        harness.source("again", Http(path="/github", verify=None), job=harness.app.tasks["take"])
    with pytest.raises(UsageError, match="queue options cannot be combined"):
        harness.source("both", Http(path="/x", verify=None), job=harness.app.tasks["take"], queue="q")
