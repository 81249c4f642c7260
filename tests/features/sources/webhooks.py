"""Send signed requests to the webhook app without an HTTP server."""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from celery import Celery
from sqlalchemy.orm import Session

from harness import Fields, Harness, Hmac, Http
from harness.features.sources.webhooks import Webhooks

JSON = {"content-type": "application/json"}
Answer = tuple[int, dict[str, str], str]


def make(database: str, **options: Any) -> Harness:
    """Build a harness whose webhook source sends the job `take`."""
    harness = Harness(Celery("hooks", broker="memory://", set_as_current=False), service="s", database_url=database)

    @harness.job(name="take", shared=False)
    def take(session: Session, event: str, payload: dict[str, Any]) -> None: ...

    read = Fields(
        arguments={"event": "headers.X-GitHub-Event", "payload": "body"}, ordering_key="body.repository.full_name"
    )
    origin = Http(path="/github", verify=Hmac.github("new", "old"), **options)
    harness.source("github", origin, job=take, read=read)
    return harness


@asynccontextmanager
async def living(app: Webhooks) -> AsyncIterator[Webhooks]:
    """Start the app, and close it afterwards."""
    app.start()
    yield app
    await asyncio.to_thread(app.close)


async def post(
    app: Webhooks, chunks: Sequence[bytes], headers: dict[str, str], path: str = "/github", method: str = "POST"
) -> Answer:
    """Pass one request to the app, as a server would."""
    left, sent = list(chunks), list[Any]()

    async def receive() -> dict[str, Any]:
        body = left.pop(0)
        return {"type": "http.request", "body": body, "more_body": bool(left)}

    async def send(event: Any) -> None:
        sent.append(event)

    raw = [(name.encode(), value.encode()) for name, value in headers.items()]
    await app({"type": "http", "method": method, "path": path, "headers": raw}, receive, send)
    start, body = sent
    return start["status"], {k.decode(): v.decode() for k, v in start["headers"]}, body["body"].decode()


def signed(body: bytes, secret: str = "new", **headers: str) -> dict[str, str]:
    """Return the headers with which GitHub would send this body."""
    signature = "sha256=" + hmac.new(secret.encode(), body, "sha256").hexdigest()
    named = {f"x-github-{name}": value for name, value in headers.items()}
    return JSON | {"x-hub-signature-256": signature} | named


def one(app: Webhooks, body: bytes = b"{}", headers: dict[str, str] | None = None, **more: Any) -> Answer:
    """Start the app, post one request and return the response."""

    async def run() -> Answer:
        async with living(app):
            return await post(app, [body], signed(body, event="push") if headers is None else headers, **more)

    return asyncio.run(run())
