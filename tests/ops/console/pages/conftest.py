"""Module fixtures: an in-process console server on a database with sample incidents."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import pytest
import uvicorn
from fastapi import FastAPI

from harness import Harness
from harness.ops.console.app import create_app
from tests.ops.console.pages.night import Night, fill, make_app
from tests.rigs.dead_letters import Place
from tests.rigs.servers import Servers
from tests.rigs.workers import until


@dataclass
class Console:
    """A running console. `link()` returns a one-time sign-in URL."""

    url: str
    night: Night | None
    app: object
    harness: Harness

    def link(self, name: str = "Ann") -> str:
        return f"{self.url}/sign-in?link={self.app.state.access.link(name)}"  # type: ignore[attr-defined]


@pytest.fixture(scope="module")
def night(servers: Servers) -> Iterator[Night]:
    """Create a database with the sample incidents."""
    url = servers.databases().make()
    place = Place(url)
    yield fill(place)
    place.database.dispose()
    servers.databases().drop(url)


@contextmanager
def serve(harness: Harness, night: Night | None = None) -> Iterator[Console]:
    """Run the console of a harness in a thread."""
    app = create_app(harness)
    try:
        with listen(app) as url:
            yield Console(url, night, app, harness)
    finally:
        app.state.access.database.dispose()


@contextmanager
def listen(app: FastAPI) -> Iterator[str]:
    """Serve an app in a thread, and yield its URL."""
    listening = socket.create_server(("127.0.0.1", 0))
    server = uvicorn.Server(uvicorn.Config(app, log_level="warning", timeout_graceful_shutdown=1, lifespan="off"))
    thread = threading.Thread(target=server.run, kwargs={"sockets": [listening]}, name="console")
    thread.start()
    try:
        until(lambda: server.started, 30, "the console answers")
        yield f"http://127.0.0.1:{listening.getsockname()[1]}"
    finally:
        server.should_exit = True
        thread.join(10)


@pytest.fixture(scope="module")
def console(night: Night) -> Iterator[Console]:
    harness = make_app(night.place.url)
    with serve(harness, night) as served:
        yield served
    harness.close()
