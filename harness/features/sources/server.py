"""The uvicorn server behind `harness receive --http`."""

import asyncio
import logging
import os
import signal
import socket
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import uvicorn
from uvicorn.protocols.http.h11_impl import H11Protocol

from harness.features.sources.webhooks import BODY_TIMEOUT, MAX_REQUESTS, Webhooks
from harness.runtime import Runtime

log = logging.getLogger("harness")

#: The limits for a request's headers, in seconds and bytes.
HEADER_TIMEOUT = 10.0
MAX_HEADER_BYTES = 32 * 1024


class Protocol(H11Protocol):
    """Add a header timeout, which uvicorn lacks."""

    _deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        # asyncio sets this only on sockets it creates. Without it, each response waits 40 ms for a delayed ACK.
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        super().connection_made(transport)
        self._watch()

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        self._watch()

    def connection_lost(self, exc: Exception | None) -> None:
        self._forget()
        super().connection_lost(exc)

    def _watch(self) -> None:
        is_answering = self.cycle is not None and not self.cycle.response_complete
        if is_answering:
            self._forget()
        elif self._deadline is None:
            self._deadline = self.loop.call_later(HEADER_TIMEOUT, self.transport.close)

    def _forget(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None


def _limit_headers(app: Webhooks) -> Callable[..., Awaitable[None]]:
    """Reject oversized headers that have arrived in one piece. h11 limits only those that are incomplete."""

    async def limited(scope: Any, receive: Any, send: Any) -> None:
        target = scope.get("raw_path", b"") + scope.get("query_string", b"")
        lines = sum(len(name) + len(value) + len(": \r\n") for name, value in scope.get("headers", ()))
        if len(target) + lines <= MAX_HEADER_BYTES:
            await app(scope, receive, send)
            return
        await send({"type": "http.response.start", "status": 431, "headers": [(b"connection", b"close")]})
        await send({"type": "http.response.body"})

    return limited


def serve(harness: Runtime, names: Sequence[str], host: str, port: int) -> None:
    """Serve until SIGTERM or SIGINT. Raises OSError if the address cannot be bound."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.create_server((host, port), family=family, backlog=2048)
    shown = f"[{host}]" if ":" in host else host
    log.info("receive: answering at http://%s:%d, pid=%d", shown, listener.getsockname()[1], os.getpid())
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: None)  # uvicorn re-raises the signal after shutdown
    make_server(Webhooks(harness, names)).run(sockets=[listener])


def make_server(app: Webhooks) -> uvicorn.Server:
    """Create a server whose memory use is bounded."""
    return uvicorn.Server(
        uvicorn.Config(
            _limit_headers(app),
            http=Protocol,
            ws="none",
            lifespan="on",
            log_config=None,
            access_log=False,
            server_header=False,
            limit_concurrency=2 * MAX_REQUESTS,
            h11_max_incomplete_event_size=MAX_HEADER_BYTES,
            timeout_graceful_shutdown=int(BODY_TIMEOUT),
        )
    )
