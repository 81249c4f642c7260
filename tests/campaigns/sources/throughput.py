"""`python -m tests.campaigns.sources.throughput`: compare webhook throughput with and without storing."""

from __future__ import annotations

import asyncio
import hmac
import json
import os
import signal
import socket
import subprocess
import sys
import time
from typing import Any

from celery import Celery
from sqlalchemy.orm import Session

from harness import Fields, Harness, Hmac, Http
from harness.features.sources.server import make_server
from harness.features.sources.webhooks import Webhooks
from tests.rigs.servers import Servers

CONNECTIONS, SECONDS = 64, 5.0


class StoresNothing(Webhooks):
    """Verifies and parses each request without storing it."""

    async def _store(self, source: Any, origin: Any, headers: Any, body: bytes) -> bytes:
        origin.verify.check(headers, body)
        json.loads(body)
        return b""


def serve(database: str, listener: socket.socket, kind: type[Webhooks]) -> int:
    """Fork a server and return its PID."""
    if pid := os.fork():
        return pid
    harness = Harness(Celery("t", broker="memory://", set_as_current=False), service="t", database_url=database)

    @harness.job(name="take", shared=False)
    def take(session: Session, number: int) -> None: ...

    harness.source("t", Http(path="/t", verify=Hmac.github("s")), job=take, read=Fields(id="body.id"))
    make_server(kind(harness)).run(sockets=[listener])
    os._exit(0)


async def load(port: int) -> float:
    """Send unique messages and return the requests per second."""
    end, done = time.monotonic() + SECONDS, 0

    async def client(name: int) -> None:
        nonlocal done
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        number = 0
        while time.monotonic() < end:
            number += 1
            body = json.dumps({"id": f"{os.getpid()}-{name}-{number}", "number": number}).encode()
            signature = hmac.new(b"s", body, "sha256").hexdigest()
            head = (
                f"POST /t HTTP/1.1\r\nHost: t\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n"
                f"X-Hub-Signature-256: sha256={signature}\r\n\r\n"
            )
            writer.write(head.encode() + body)
            answer = await reader.readuntil(b"\r\n\r\n")
            assert answer.startswith(b"HTTP/1.1 200"), answer
            await reader.readexactly(7)
            done += 1
        writer.close()

    began = time.monotonic()
    await asyncio.gather(*(client(name) for name in range(CONNECTIONS)))
    return done / (time.monotonic() - began)


def measure(database: str) -> tuple[float, float]:
    """Return the requests per second with and without storing, each the best of two alternating runs."""
    best = {Webhooks: 0.0, StoresNothing: 0.0}
    for kind in (StoresNothing, Webhooks) * 2:
        listener = socket.create_server(("127.0.0.1", 0), backlog=1000)
        pid = serve(database, listener, kind)
        command = [sys.executable, "-m", "tests.campaigns.sources.throughput", str(listener.getsockname()[1])]
        best[kind] = max(best[kind], float(subprocess.run(command, capture_output=True, check=True).stdout))
        os.kill(pid, signal.SIGTERM)
        os.waitpid(pid, 0)
        listener.close()
    return best[Webhooks], best[StoresNothing]


def main() -> None:
    if len(sys.argv) == 2:
        print(asyncio.run(load(int(sys.argv[1]))))
        return
    servers = Servers()
    try:
        stored, plain = measure(servers.databases().make())
    finally:
        servers.close()
    print(f"webhooks: stored/s={stored:.0f} without storing/s={plain:.0f} ratio={stored / plain:.2f}")


if __name__ == "__main__":
    main()
