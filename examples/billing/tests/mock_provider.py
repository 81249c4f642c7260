"""A payment provider on loopback, with the rules that Stripe documents for idempotency keys.

A key's first response is repeated, even if it was a decline or a 500. Concurrent use of a key gets 409, and other
parameters get 400. Run this file to serve it on port 12111.
"""

import hmac
import json
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

Json = dict[str, Any]
#: A status and a body, or None to close the connection without a response.
Response = tuple[int, Json] | None
#: Stands in for the creation of a payment. It may call its argument with a status to create one.
Fault = Callable[[Callable[[str], Json]], Response]

SERVER_ERROR: Response = 500, {"error": "api_error"}
#: Small, so that a lookup has to read several pages.
PAGE_SIZE = 2


@dataclass
class _Key:
    parameters: Json
    is_running: bool = True
    response: Response = None


class MockProvider(ThreadingHTTPServer):
    """The provider's ledger and its HTTP server.

    Attributes:
        payments: Every charge and refund, oldest first.
        faults: By customer or charge, what happens to the next creation that has a new key.
        outages: By customer or charge, what answers every request in the provider's place.
        conflicts: Set once a request has met another with the same key.
    """

    def __init__(self, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.payments: list[Json] = []
        self.faults: dict[str, Fault] = {}
        self.outages: dict[str, Callable[[], Response]] = {}
        self.conflicts = threading.Event()
        self._keys: dict[str, _Key] = {}
        self._lock = threading.Lock()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def count(self, owner: str) -> int:
        """Return how often money has moved: the charges of a customer, or the refunds of a charge."""
        return sum(each["owner"] == owner and each["status"] == "succeeded" for each in self.payments)

    def forget_keys(self) -> None:
        """Let a day pass."""
        self._keys.clear()

    def answer(self, parameters: Json, key: str | None) -> Response:
        """List payments or, with an idempotency key, create one."""
        owner = parameters.get("customer") or parameters["charge"]
        if outage := self.outages.get(owner):
            return outage()
        return self._list(owner, parameters.get("starting_after")) if key is None else self._use(key, owner, parameters)

    def _list(self, owner: str, after: str | None) -> Response:
        found = [each for each in reversed(self.payments) if each["owner"] == owner]
        start = [each["id"] for each in found].index(after) + 1 if after else 0
        return 200, {"data": found[start : start + PAGE_SIZE], "has_more": len(found) > start + PAGE_SIZE}

    def _use(self, key: str, owner: str, parameters: Json) -> Response:
        known = self._keys.setdefault(key, new := _Key(parameters))
        if known.parameters != parameters:
            return 400, {"error": "idempotency_error"}
        if known is not new and known.is_running:
            self.conflicts.set()
            return 409, {"error": "idempotency_key_in_use"}
        if known is not new:
            return known.response

        def create(status: str) -> Json:
            with self._lock:
                self.payments.append({"id": f"py_{len(self.payments)}", "owner": owner, "status": status, **parameters})
                return self.payments[-1]

        fault = self.faults.pop(owner, None)
        response = fault(create) if fault else (200, create("succeeded"))
        # A response that is lost on its way is stored all the same.
        status, body = response or (200, next(each for each in reversed(self.payments) if each["owner"] == owner))
        new.response = status, dict(body)  # a later change of the payment is not repeated
        new.is_running = False
        return response


def sign_event(payment: Json, secret: str) -> tuple[bytes, dict[str, str]]:
    """Return the body and headers of the webhook that reports a payment's status."""
    body = json.dumps({"id": f"evt_{payment['id']}_{payment['status']}", "data": {"object": payment}}).encode()
    now = int(time.time())
    signature = hmac.new(secret.encode(), b"%d.%b" % (now, body), "sha256").hexdigest()
    return body, {"Content-Type": "application/json", "Stripe-Signature": f"t={now},v1={signature}"}


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self._respond(dict(parse_qsl(urlsplit(self.path).query)), None)

    def do_POST(self) -> None:
        self._respond(json.loads(self.rfile.read(int(self.headers["Content-Length"]))), self.headers["Idempotency-Key"])

    def _respond(self, parameters: Json, key: str | None) -> None:
        assert isinstance(self.server, MockProvider)
        if (response := self.server.answer(parameters, key)) is not None:
            with suppress(ConnectionError):  # the client has given up, or was killed
                self.send_response(response[0])
                self.send_header("Content-Length", str(len(body := json.dumps(response[1]).encode())))
                self.end_headers()
                self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        pass


if __name__ == "__main__":
    with MockProvider(12111), suppress(KeyboardInterrupt):
        threading.Event().wait()
