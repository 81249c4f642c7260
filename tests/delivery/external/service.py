"""A mock remote service that counts calls per idempotency key and can delay its responses."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Service:
    """`calls` counts the calls per key. Inside `held`, calls are counted but their responses are delayed."""

    def __init__(self) -> None:
        self.calls: Counter[str] = Counter()
        self.answers = threading.Event()
        self.answers.set()
        self.server = ThreadingHTTPServer(("127.0.0.1", 0), self._handler())
        self.server.daemon_threads = True

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server.server_port}/"

    @contextmanager
    def running(self) -> Iterator[Service]:
        thread = threading.Thread(target=self.server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield self
        finally:
            self.answers.set()
            self.server.shutdown()
            thread.join()
            self.server.server_close()

    @contextmanager
    def held(self) -> Iterator[None]:
        """Accept calls, but respond only when the block exits."""
        self.answers.clear()
        try:
            yield
        finally:
            self.answers.set()

    def _handler(self) -> type[BaseHTTPRequestHandler]:
        service = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                self.rfile.read(int(self.headers["Content-Length"]))
                service.calls[self.headers["Idempotency-Key"]] += 1
                service.answers.wait(60)
                try:
                    self.send_response(200)
                    self.send_header("Content-Length", "0")
                    self.end_headers()
                except OSError:
                    pass  # the caller was killed

            def log_message(self, format: str, *args: object) -> None:
                pass

        return Handler
