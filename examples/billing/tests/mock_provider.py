"""The part of Stripe's API that the service uses, on loopback. Run this file to serve it on port 12111.

It ignores idempotency keys, because the SDK sends a new one with each of the service's calls.
"""

import hmac
import json
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit
from uuid import uuid4

Json = dict[str, Any]
#: A request's query or form. A nested name has brackets, as in `metadata[name]`.
Form = dict[str, str]
#: A status and a body, or None to close the connection without a response.
Response = tuple[int, Json] | None
#: Carries out a request.
Perform = Callable[[], Response]
#: Answers a request in Stripe's place. It can perform the request now, later or never.
Fault = Callable[[Perform], Response]

CARD, DECLINED_CARD, BANK_ACCOUNT = "pm_card", "pm_declined", "pm_bank"
SERVER_ERROR: Response = 500, {"error": {"type": "api_error", "message": "The mock has failed."}}


def reject(code: str, message: str, status: int = 400) -> Response:
    return status, {"error": {"type": "invalid_request_error", "code": code, "message": message}}


def lose_response(perform: Perform) -> Response:
    perform()
    return None


def perform_and_fail(perform: Perform) -> Response:
    perform()
    return SERVER_ERROR


class MockProvider(ThreadingHTTPServer):
    """Stripe's ledger and its HTTP server.

    Attributes:
        payments: Every intent and refund by its ID, oldest first.
        methods: The default payment method of each customer who does not have `CARD`.
        faults: What happens to a customer's next "create", "confirm", "update" or "refund".
        outages: What answers all of a customer's requests.
        requests: The action of each request so far. That of a GET is "read".
    """

    request_queue_size = 64

    def __init__(self, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.payments: dict[str, Json] = {}
        self.methods: dict[str, str | None] = {}
        self.faults: dict[tuple[str, str], Fault] = {}
        self.outages: dict[str, Fault] = {}
        self.requests: list[str] = []
        self._lock = threading.RLock()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def add(self, kind: str, **fields: Any) -> Json:
        """Store a "payment_intent" or a "refund"."""
        with self._lock:
            id = f"{'re' if kind == 'refund' else 'pi'}_{len(self.payments) + 1}"
            common: Json = {"id": id, "object": kind, "created": int(time.time()), "currency": "usd", "metadata": {}}
            self.payments[id] = common | fields
            return self.payments[id]

    def select(self, **fields: Any) -> list[Json]:
        with self._lock:
            return [each for each in self.payments.values() if fields.items() <= each.items()]

    def count(self, customer: str, kind: str = "payment_intent") -> int:
        """Return how often a customer has been charged, or refunded."""
        return len(self.select(object=kind, customer=customer, status="succeeded"))

    def answer(self, method: str, path: str, form: Form) -> Response:
        """Route a request."""
        match method, *path.strip("/").split("/"):
            case "GET", "v1", "customers", customer:
                return self._serve(customer, "read", lambda: self._get_customer(customer))
            case "GET", "v1", "payment_intents":
                owner = form["customer"]
                return self._serve(
                    owner, "read", lambda: self._list(path, form, object="payment_intent", customer=owner)
                )
            case "POST", "v1", "payment_intents":
                return self._serve(form["customer"], "create", lambda: self._create(form))
            case "GET", "v1", "payment_intents" | "refunds", id if found := self.payments.get(id):
                return self._serve(found["customer"], "read", lambda: (200, self.payments[id]))
            case "POST", "v1", "payment_intents", id if found := self.payments.get(id):
                return self._serve(found["customer"], "update", lambda: self._update(self.payments[id], form))
            case "POST", "v1", "payment_intents", id, "confirm" if found := self.payments.get(id):
                return self._serve(found["customer"], "confirm", lambda: self._confirm(self.payments[id]))
            case "GET", "v1", "refunds" if found := self.payments.get(id := form["payment_intent"]):
                return self._serve(found["customer"], "read", lambda: self._list(path, form, payment_intent=id))
            case "POST", "v1", "refunds" if found := self.payments.get(id := form["payment_intent"]):
                return self._serve(found["customer"], "refund", lambda: self._refund(self.payments[id], form))
            case _:
                return reject("resource_missing", f"No such object: {path}", 404)

    def _serve(self, customer: str, action: str, work: Perform) -> Response:
        def perform() -> Response:
            with self._lock:
                return deepcopy(work())

        self.requests.append(action)
        fault = self.outages.get(customer) or self.faults.pop((customer, action), None)
        return fault(perform) if fault else perform()

    def _get_customer(self, id: str) -> Response:
        settings = {"default_payment_method": self.methods.get(id, CARD)}
        return 200, {"id": id, "object": "customer", "invoice_settings": settings}

    def _list(self, path: str, form: Form, **fields: str) -> Response:
        since, limit = int(form.get("created[gte]", 0)), int(form.get("limit", 10))
        found = [each for each in reversed(self.select(**fields)) if each["created"] >= since]
        if after := form.get("starting_after"):
            found = found[found.index(self.payments[after]) + 1 :]
        return 200, {"object": "list", "url": path, "data": found[:limit], "has_more": len(found) > limit}

    def _create(self, form: Form) -> Response:
        if int(form["amount"]) < 50:
            return reject("amount_too_small", "The amount must be at least 50 cents.")
        return 200, self.add(
            "payment_intent",
            status="requires_confirmation",
            amount=int(form["amount"]),
            currency=form["currency"],
            customer=form["customer"],
            payment_method=form["payment_method"],
            metadata=_read_metadata(form),
        )

    def _update(self, intent: Json, form: Form) -> Response:
        if intent["status"] not in ("requires_payment_method", "requires_confirmation"):
            return reject("payment_intent_unexpected_state", f"The intent's status is {intent['status']}.")
        intent.update(status="requires_confirmation", payment_method=form["payment_method"], last_payment_error=None)
        return 200, intent

    def _confirm(self, intent: Json) -> Response:
        if intent["status"] != "requires_confirmation":
            return reject("payment_intent_unexpected_state", f"The intent's status is {intent['status']}.")
        if intent["payment_method"] == DECLINED_CARD:
            error = {"type": "card_error", "code": "card_declined", "message": "The card was declined."}
            intent.update(status="requires_payment_method", payment_method=None, last_payment_error=error)
            return 402, {"error": {**error, "payment_intent": intent}}
        intent["status"] = "processing" if intent["payment_method"] == BANK_ACCOUNT else "succeeded"
        return 200, intent

    def _refund(self, intent: Json, form: Form) -> Response:
        earlier = [each for each in self.select(payment_intent=intent["id"]) if each["status"] != "failed"]
        left = intent["amount"] - sum(each["amount"] for each in earlier)
        if not left:
            return reject("charge_already_refunded", "The charge has already been refunded.")
        if int(form["amount"]) > left:
            return reject("amount_too_large", f"Only {left} cents are left to refund.")
        return 200, self.add(
            "refund",
            status="succeeded",
            amount=int(form["amount"]),
            customer=intent["customer"],
            payment_intent=intent["id"],
            metadata=_read_metadata(form),
        )


def _read_metadata(form: Form) -> Form:
    return {key.removeprefix("metadata[")[:-1]: value for key, value in form.items() if key.startswith("metadata[")}


def sign_event(payment: Json, secret: str) -> tuple[bytes, dict[str, str]]:
    """Return the body and headers of the webhook that reports a payment's status."""
    changes = {"requires_confirmation": "created", "requires_payment_method": "payment_failed"}
    change = "updated" if payment["object"] == "refund" else changes.get(payment["status"], payment["status"])
    event = {"id": f"evt_{uuid4().hex}", "object": "event", "type": f"{payment['object']}.{change}"}
    body = json.dumps({**event, "data": {"object": payment}}).encode()
    now = int(time.time())
    signature = hmac.new(secret.encode(), b"%d.%b" % (now, body), "sha256").hexdigest()
    return body, {"Content-Type": "application/json", "Stripe-Signature": f"t={now},v1={signature}"}


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self._respond(urlsplit(self.path).query)

    def do_POST(self) -> None:
        self._respond(self.rfile.read(int(self.headers["Content-Length"])).decode())

    def _respond(self, form: str) -> None:
        assert isinstance(self.server, MockProvider)
        if response := self.server.answer(self.command, urlsplit(self.path).path, dict(parse_qsl(form))):
            body = json.dumps(response[1]).encode()
            with suppress(ConnectionError):  # the client has given up, or was killed
                self.send_response(response[0])
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        pass


if __name__ == "__main__":
    with MockProvider(12111), suppress(KeyboardInterrupt):
        threading.Event().wait()
