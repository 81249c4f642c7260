"""A console in this process, on a database with dead letters."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest
from anyio.from_thread import start_blocking_portal
from celery import Celery
from sqlalchemy.orm import Session
from starlette.testclient import TestClient

from harness.app import Harness
from harness.ops.access.identity import HIGHEST, Identity, Permission
from harness.ops.access.queries import Tokens
from harness.ops.admin import Admin
from harness.ops.console.app import create_app
from tests.rigs.dead_letters import SERVICE, Place

EVERYTHING = frozenset(Permission)


class Console:
    """An in-process console that creates clients with different identities."""

    def __init__(self, place: Place, **settings: Any) -> None:
        self.place = place
        self.celery = Celery(SERVICE, broker="memory://", set_as_current=False)
        self.harness = Harness(self.celery, database_url=place.url, sentry=False, **settings)

        @self.harness.job(name="pay", shared=False)
        def pay(session: Session, account: int, points: int = 1) -> None: ...

        self.app = create_app(self.harness)
        self.clients: list[TestClient] = []
        # Share one event loop, as a server does. TestClient would otherwise start one per request.
        self._loop = ExitStack()
        self._portal = self._loop.enter_context(start_blocking_portal())

    def reader(
        self, *permissions: Permission, tenants: set[str] | None = None, clearance: int = HIGHEST, name: str = "ann"
    ) -> Admin:
        who = Identity(name, frozenset(permissions), None if tenants is None else frozenset(tenants), clearance)
        return Admin(self.harness, who, self.app.state.access.database)

    def client(self, *permissions: Permission, **who: Any) -> TestClient:
        """Return a client whose token has these permissions."""
        secret = self.token(*permissions, **who)
        return self.browser(headers={"Authorization": f"Bearer {secret}"})

    def browser(self, **options: Any) -> TestClient:
        """Return an unauthenticated client."""
        made = TestClient(self.app, base_url="http://localhost", follow_redirects=False, **options)
        made.portal = self._portal
        self.clients.append(made)
        return made

    def token(
        self, *permissions: Permission, tenants: set[str] | None = None, clearance: int = HIGHEST, name: str = "ann"
    ) -> str:
        options = {"permissions": permissions, "tenants": tenants, "clearance": clearance}
        with self.place.database.begin() as session:
            return self.place.store.get(Tokens).create(session, SERVICE, name, **options)

    def close(self) -> None:
        self._loop.close()
        self.app.state.access.database.dispose()
        self.harness.close()


@pytest.fixture
def start(place: Place) -> Iterator[Callable[..., Console]]:
    """Provide a factory for consoles with custom settings."""
    made: list[Console] = []

    def start(**settings: Any) -> Console:
        made.append(Console(place, **settings))
        return made[-1]

    yield start
    for each in made:
        each.close()


@pytest.fixture
def console(start: Callable[..., Console]) -> Console:
    return start()
