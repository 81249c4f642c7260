"""Ingest signed HTTP requests. Each is answered after its commit, and concurrent requests share a transaction."""

import asyncio
import logging
import queue
import re
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from harness.arguments.message import Message
from harness.arguments.redaction import CREDENTIAL_HEADER
from harness.brokers.compression import TooLarge, unpack
from harness.brokers.messages import BrokerMessage
from harness.core.callables import reject_async, require_value
from harness.core.errors import UsageError
from harness.core.forks import after_fork, detect_fork
from harness.core.text import bounded
from harness.features.sources.intake import Intake, should_log
from harness.features.sources.readers import FORM, CloudEvents, Delivered, Unreadable, Where, media_type, value_at
from harness.features.sources.receiver import Receiver
from harness.features.sources.signatures import BadSignature, Hmac
from harness.features.sources.source import chosen_sources
from harness.features.sources.subscription import (
    HeldMessage,
    NotReadYet,
    Origin,
    Source,
    Subscription,
    read_message,
    remaining_bytes,
    worker_name,
)
from harness.runtime import Runtime
from harness.store.enqueue import Entry

log = logging.getLogger("harness")

#: The maximum number of requests, and bytes of bodies, in progress. Further requests get 429.
MAX_REQUESTS = 1000
MAX_BYTES = 64 * 1024 * 1024
#: The timeouts in seconds for receiving a body and for storing it.
BODY_TIMEOUT = 30.0
STORE_TIMEOUT = 10.0
#: Larger bodies are parsed in a thread, off the event loop.
LARGE = 100_000
#: The highest value of a `retry_counter` that is recognised.
MAX_RETRY_COUNTER = 32
_JSON_ONLY = ("application/json",)
#: Credential headers, which are not stored.
_PRIVATE = frozenset(("authorization", "proxy-authorization", "cookie"))


@dataclass(frozen=True, kw_only=True)
class Http(Origin):
    """A webhook endpoint: `harness.source("github", Http(path="/github", verify=Hmac.github(secret)), job=…)`.

    Args:
        path: The URL path, starting with a slash.
        verify: The signature scheme. None accepts any request, so use it only behind an authenticating proxy.
        id: The path of the message ID, as in `Fields`. Defaults to that of `verify`.
        content_types: The accepted media types. JSON includes `+json`, and the GitHub preset adds forms.
        max_bytes: The maximum body size, also after decompression.

    Raises:
        UsageError: An argument is invalid.
    """

    protocol = "http"

    path: str
    verify: Hmac | None
    id: Where | None = None
    content_types: Sequence[str] = _JSON_ONLY
    max_bytes: int = 25 * 1024 * 1024

    def __post_init__(self) -> None:
        if not isinstance(self.path, str) or not self.path.startswith("/"):
            raise UsageError(f'Http: path={self.path!r}. It must begin with a slash: "/github".')
        if self.verify is not None and not isinstance(self.verify, Hmac):
            raise UsageError(f"Http: verify={self.verify!r}. Use Hmac(…), Hmac.github(secret), …, or None.")
        reject_async(self.id, "Http: id=", "message")
        if isinstance(self.content_types, str):
            raise UsageError(f"Http: content_types={self.content_types!r}. Expected a list: [{self.content_types!r}].")
        if not 0 < self.max_bytes <= MAX_BYTES:
            raise UsageError(f"Http: max_bytes={self.max_bytes}. It must be from 1 to {MAX_BYTES}.")
        if self.content_types is _JSON_ONLY and self.verify is not None and self.verify.form:
            object.__setattr__(self, "content_types", (*_JSON_ONLY, FORM))

    def __str__(self) -> str:
        return f"POST {self.path}"

    @property
    def reads(self) -> object:
        return "POST", self.path

    @property
    def resend_window(self) -> float:
        return self.verify.resend_window.total_seconds() if self.verify else 0.0

    def find_id(self, message: Delivered) -> dict[str, str]:
        where = self.id or (self.verify.id if self.verify is not None else None)
        with suppress(Unreadable):  # the body's digest becomes the ID
            if where is not None and (found := value_at(message, where)):
                return {"message_id": str(found)}
        return {}

    def is_resend(self, source: Source, message: Message, known: bytes) -> bool:
        """Compare by reading variants of the message, because a fence stores only the digest of the arguments."""
        if self.verify is None:
            return False

        def digest(**changes: Any) -> bytes | None:
            entry = read_message(source, BrokerMessage(replace(message, **changes), False), self.path)
            return entry.arrival.digest if isinstance(entry, Entry) else None

        # The first delivery's headers cannot be reconstructed. If the job receives them, the ID alone decides.
        other = digest(headers=message.headers | dict.fromkeys(self.verify.volatile_headers, "99"))
        if other is not None and other != digest():
            return True
        if self.verify.retry_counter is None:
            return False
        counter = re.compile(rb'("%b"\s*:\s*)\d+' % re.escape(self.verify.retry_counter.encode()))
        bodies = (counter.sub(rb"\g<1>%d" % value, message.body) for value in range(MAX_RETRY_COUNTER + 1))
        return any(body != message.body and digest(body=body) == known for body in bodies)

    def subscribe(self, harness: Runtime, source: Source) -> None:
        """Return None: requests are pushed to `Webhooks`, which workers do not start."""


class WebhookSubscription(Subscription):
    """The requests that are waiting to be stored."""

    holds = False

    def __init__(self, sources: Sequence[Source], batch: int) -> None:
        self.sources = sources
        self.batch = batch
        self.waiting: queue.SimpleQueue[HeldMessage] = queue.SimpleQueue()

    @property
    def ready(self) -> Sequence[Source]:
        return self.sources

    def open(self) -> None: ...

    def close(self) -> None: ...

    def read(self, held: Sequence[HeldMessage], wait: float) -> Sequence[HeldMessage]:
        found: list[HeldMessage] = []
        with suppress(queue.Empty):
            found.append(self.waiting.get(timeout=wait))
            # Requests that arrived during the last transaction share the next one.
            while len(found) < self.batch and remaining_bytes(found) > 0:
                found.append(self.waiting.get_nowait())
        return found

    def acknowledge(self, messages: Sequence[HeldMessage]) -> None:
        self._answer(messages, True)

    def requeue(self, messages: Sequence[HeldMessage]) -> None:
        self._answer(messages, False)

    @staticmethod
    def _answer(messages: Sequence[HeldMessage], stored: bool) -> None:
        by_loop: dict[asyncio.AbstractEventLoop, list[asyncio.Future[bool]]] = {}
        for held in messages:
            loop, future = held.handle
            by_loop.setdefault(loop, []).append(future)
        for loop, futures in by_loop.items():
            with suppress(RuntimeError):  # the loop is closed, and so are its connections
                loop.call_soon_threadsafe(_resolve, futures, stored)


def _resolve(futures: Sequence[asyncio.Future[bool]], stored: bool) -> None:
    for future in futures:
        if not future.done():
            future.set_result(stored)


class HttpError(Exception):
    """An error response. Its message tells the sender what to do."""

    def __init__(self, status: int, text: str, **headers: str) -> None:
        super().__init__(text)
        self.status = status
        self.headers = headers


class Webhooks:
    """The ASGI app for an application's HTTP sources. Its storage thread starts on first use."""

    def __init__(self, harness: Runtime, names: Sequence[str] = ()) -> None:
        self.harness = harness
        self.names = names
        self.requests = self.bytes = 0
        self._receiver: threading.Thread | None = None
        self._stop = threading.Event()
        self._test_connection_lock = threading.Lock()
        self._rejected = 0
        self._by_path: dict[str, Source] = {}
        self._subscription: WebhookSubscription
        after_fork(self._forget_thread)

    def _forget_thread(self) -> None:
        self._receiver = None

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "lifespan":
            await self._run_lifespan(receive, send)
            return
        if scope["type"] != "http":
            return
        try:
            status = 200
            body, headers = await self._respond(scope, receive)
        except HttpError as error:
            status = error.status
            body = f"{error}\n".encode()
            headers = error.headers
        headers = {"content-type": "text/plain; charset=utf-8", "content-length": str(len(body)), **headers}
        fields = [(name.replace("_", "-").encode(), value.encode("latin-1")) for name, value in headers.items()]
        await send({"type": "http.response.start", "status": status, "headers": fields})
        await send({"type": "http.response.body", "body": body})

    async def _run_lifespan(self, receive: Any, send: Any) -> None:
        await receive()
        self.start()
        await send({"type": "lifespan.startup.complete"})
        await receive()
        await asyncio.to_thread(self.close)
        await send({"type": "lifespan.shutdown.complete"})

    def start(self) -> None:
        """Start the storage thread if necessary. Raises ConfigError for an unusable source."""
        detect_fork()
        if self._receiver is not None and self._receiver.is_alive():
            return
        sources = [one for one in chosen_sources(self.harness, self.names) if isinstance(one.origin, Http)]
        self._by_path = {one.origin.path: one for one in sources if isinstance(one.origin, Http)}
        self._subscription = WebhookSubscription(sources, self.harness.settings.receive_batch)
        if self.harness.database.test_connection is not None:
            return  # a thread would use that connection while the test does, and after the test has ended
        receiver = Receiver(self.harness, self._subscription)
        receiver.intake.timeouts = replace(receiver.intake.timeouts, fence_wait=1.0)
        self._stop = threading.Event()  # the previous one stays set after `close`
        self._receiver = threading.Thread(target=receiver.run, args=(self._stop,), name="webhooks", daemon=True)
        self._receiver.start()

    def close(self) -> None:
        """Store the pending requests and stop."""
        self._stop.set()
        if self._receiver is not None:
            self._receiver.join(STORE_TIMEOUT)

    async def _respond(self, scope: Any, receive: Any) -> tuple[bytes, dict[str, str]]:
        """Return the body and headers of a successful response, or raise HttpError."""
        self.start()
        headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in scope["headers"]}
        source = self._source(scope)
        if scope["method"] == "POST":
            return await self._ingest(source, headers, receive), {}
        sender = headers.get("webhook-request-origin", "")
        if scope["method"] == "OPTIONS" and isinstance(source.read, CloudEvents) and sender and sender.isprintable():
            return b"", {"allow": "POST", "webhook-allowed-origin": sender, "webhook-allowed-rate": "*"}
        raise HttpError(405, "Method not allowed. Use POST.", allow="POST")

    async def _ingest(self, source: Source, headers: Mapping[str, str], receive: Any) -> bytes:
        origin = source.origin
        assert isinstance(origin, Http)
        _check_type(origin, headers)
        if self.requests >= MAX_REQUESTS or self.bytes >= MAX_BYTES:
            raise _too_many_requests()
        self.requests += 1
        taken = 0
        body = bytearray()
        try:
            async with asyncio.timeout(BODY_TIMEOUT):
                if int(headers.get("content-length") or 0) > origin.max_bytes:
                    raise _too_large(origin.max_bytes)
                more = True
                while more:
                    event = await receive()
                    if event["type"] == "http.disconnect":
                        raise HttpError(400, "The connection closed before the body was complete.")
                    chunk = event.get("body", b"")
                    taken += len(chunk)
                    self.bytes += len(chunk)
                    if taken > origin.max_bytes:
                        raise _too_large(origin.max_bytes)
                    if self.bytes > MAX_BYTES + origin.max_bytes:
                        raise _too_many_requests()
                    body += chunk
                    more = event.get("more_body", False)
            return await self._store(source, origin, headers, bytes(body))
        except TimeoutError:
            raise HttpError(408, f"The body did not arrive within {BODY_TIMEOUT:g} s. Retry the request.") from None
        finally:
            self.requests -= 1
            self.bytes -= taken

    def _source(self, scope: Any) -> Source:
        source = self._by_path.get(scope["path"].removeprefix(scope.get("root_path") or ""))
        if source is None:
            raise HttpError(404, "No webhook is configured at this path.")
        return source

    async def _store(self, source: Source, origin: Http, headers: Mapping[str, str], body: bytes) -> bytes:
        if origin.verify is not None:
            headers = origin.verify.resolve_aliases(headers)
            try:
                origin.verify.check(headers, body)
            except BadSignature as error:
                self._rejected += 1
                if should_log(self._rejected):
                    log.warning(
                        "receive: source %s: rejected a request (%d so far): %s", source.name, self._rejected, error
                    )
                raise HttpError(401, str(error)) from error
            if origin.verify.greeting is not None and (result := origin.verify.greeting(headers, body)) is not None:
                return require_value(result, "Hmac: greeting=")
        if "compression" not in headers:
            return await self._commit(source, origin, headers, body)
        if self.bytes >= MAX_BYTES:
            raise _too_many_requests()
        limit = min(origin.max_bytes, self.harness.settings.max_decoded_bytes)
        body = _decompress(body, headers["compression"], limit)
        self.bytes += len(body)
        try:
            return await self._commit(source, origin, {k: v for k, v in headers.items() if k != "compression"}, body)
        finally:
            self.bytes -= len(body)

    async def _commit(self, source: Source, origin: Http, headers: Mapping[str, str], body: bytes) -> bytes:
        loop = asyncio.get_running_loop()
        stored: asyncio.Future[bool] = loop.create_future()
        received = _message(source, origin, headers, body)
        if len(body) > LARGE or source.job.spec.signature.store is not None:  # storing attachments blocks
            content = await asyncio.to_thread(read_message, source, received, origin.path)
        else:
            content = read_message(source, received, origin.path)
        if isinstance(content, NotReadYet):
            log.warning("receive: source %s: a request could not be stored: %s", source.name, content.why)
            raise _unavailable()
        # The reader may check a token header, but it must not be stored.
        received = replace(received, message=_without_credentials(source, origin, received.message))
        held = HeldMessage(source, (loop, stored), received, content)
        if self.harness.database.test_connection is None:
            self._subscription.waiting.put(held)
        else:
            await asyncio.to_thread(self._store_in_test, held)
        with suppress(TimeoutError):
            if await asyncio.wait_for(stored, STORE_TIMEOUT):
                return b""  # some senders pass a body on: Twilio texts it to the customer
        raise _unavailable()

    def _store_in_test(self, held: HeldMessage) -> None:
        """Store and answer one request in a test's transaction."""
        intake = Intake(self.harness, self._subscription, worker_name(), batch=1)
        intake.held.append(held)
        with self._test_connection_lock:
            intake.settle()


def _too_many_requests() -> HttpError:
    return HttpError(429, "Too many requests are waiting to be stored. Retry later.", retry_after="2")


def _unavailable() -> HttpError:
    return HttpError(503, "The request could not be stored. Retry later.", retry_after="10")


def _too_large(limit: int) -> HttpError:
    return HttpError(413, f"The body exceeds the limit of {limit} bytes.", connection="close")


def _decompress(body: bytes, compression: str, limit: int) -> bytes:
    """Undo kombu's `compression` header. A body that is not in that format is read as it is."""
    try:
        return unpack(body, compression, limit)
    except TooLarge:
        raise _too_large(limit) from None
    except Exception:  # each format has its own errors
        return body


def _check_type(origin: Http, headers: Mapping[str, str]) -> None:
    kind = media_type(headers.get("content-type"))
    is_json = kind.endswith("+json") and "application/json" in origin.content_types
    is_event_without_data = not kind and "ce-specversion" in headers
    if not (kind in origin.content_types or is_json or is_event_without_data):
        raise HttpError(415, f"Content-Type must be {' or '.join(origin.content_types)}.")
    if headers.get("content-encoding", "identity").lower() != "identity":
        raise HttpError(415, "Content-Encoding is not supported. Send the body uncompressed.")


def _without_credentials(source: Source, origin: Http, message: Message) -> Message:
    """Drop token headers, except those that the source maps by path: a replay reads the stored message again."""
    paths = f"{origin.id} {source.read!r}".lower()
    private = {name for name in message.headers if CREDENTIAL_HEADER.search(name) and f"headers.{name}" not in paths}
    return replace(message, headers={name: value for name, value in message.headers.items() if name not in private})


def _message(source: Source, origin: Http, headers: Mapping[str, str], body: bytes) -> BrokerMessage:
    kept = {name: value for name, value in headers.items() if name not in _PRIVATE}
    kind = bounded(headers.get("content-type", ""), 255)
    properties = origin.find_id(Delivered(body=body, headers=kept, content_type=kind))
    return BrokerMessage(Message(body, kind, "utf-8", kept, properties, source.queue.name), False, worker_name())
