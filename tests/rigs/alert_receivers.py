"""Loopback HTTP servers that receive alerts and return scripted responses."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

#: A status, optionally with headers and a body. "garbage", "nothing" and "slow" send no valid HTTP response.
Answer = int | str | tuple[int, dict[str, str], bytes]


@dataclass
class Request:
    method: str
    path: str
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)


@dataclass
class Receiver:
    """A loopback server that returns `answers` in order, one per request, and then calls `answer`."""

    answer: Callable[[Request], Answer] = lambda request: 200
    answers: list[Answer] = field(default_factory=list)
    requests: list[Request] = field(default_factory=list)

    def __enter__(self) -> Receiver:
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                size = int(self.headers.get("content-length") or 0)
                headers = {name.lower(): value for name, value in self.headers.items()}
                request = Request(self.command, self.path, headers, self.rfile.read(size))
                if len(request.body) < size:
                    return  # the sender died mid-request
                receiver.requests.append(request)
                answer = receiver.answers.pop(0) if receiver.answers else receiver.answer(request)
                if answer == "garbage":
                    self.wfile.write(b"\x00\xffnonsense\r\n\r\n")
                elif answer == "slow":
                    time.sleep(1)
                elif not isinstance(answer, str):
                    status, more, body = (answer, {}, b"") if isinstance(answer, int) else answer
                    self.send_response(status)
                    for name, value in {"content-length": str(len(body)), **more}.items():
                        self.send_header(name, value)
                    self.end_headers()
                    self.wfile.write(body)
                self.close_connection = True

            do_GET = do_POST

            def log_message(self, *_: Any) -> None: ...

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.server.daemon_threads = True
        self.thread = threading.Thread(target=self.server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True)
        self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.server.shutdown()
        self.server.server_close()
        self.thread.join()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server.server_port}"


class BetterStack(Receiver):
    """A mock of Better Stack's incident API. It has no idempotency key, so two POSTs create two incidents."""

    def __init__(self) -> None:
        self.incidents: list[dict[str, Any]] = []
        super().__init__(self.act)

    def act(self, request: Request) -> Answer:
        assert request.headers["authorization"] == "Bearer the-token"
        path = request.path.partition("?")[0].split("/")
        assert path[:4] == ["", "api", "v3", "incidents"]
        if request.method == "GET":
            assert "resolved=false" in request.path
            return self.page([each for each in self.incidents if each["attributes"]["resolved_at"] is None])
        if len(path) == 4:
            incident = {"id": str(len(self.incidents) + 1), "attributes": request.json | {"resolved_at": None}}
            self.incidents.append(incident)
            return 201, {}, json.dumps({"data": incident}).encode()
        found = self.incidents[int(path[4]) - 1]["attributes"]
        if found["resolved_at"]:
            return 409
        found["resolved_at"] = "now"
        return 200

    def page(self, found: list[dict[str, Any]]) -> Answer:
        return 200, {}, json.dumps({"data": found, "pagination": {"next": None}}).encode()

    @property
    def open(self) -> int:
        return sum(each["attributes"]["resolved_at"] is None for each in self.incidents)
