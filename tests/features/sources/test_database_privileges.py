"""A receiver whose role lacks privileges acknowledges nothing and logs what is missing."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest
from sqlalchemy.engine import make_url

from harness.schema.migrations import grants
from tests.features.sources.running import Receiver, message
from tests.rigs.raw_messages import Raw, RawBroker
from tests.rigs.workers import State, until


@pytest.fixture
def role(database: str) -> Iterator[str]:
    """A role that can only connect."""
    state, name = State(database), f"receiver_{uuid4().hex[:12]}"
    state.sql(f"CREATE ROLE {name} LOGIN PASSWORD 'x'")
    yield name
    state.sql(f"DROP OWNED BY {name}")
    state.sql(f"DROP ROLE {name}")
    state.close()


def test_missing_privileges_are_reported(broker_url: str, database: str, role: str, tmp_path: Path) -> None:
    state, raw_broker = State(database), RawBroker(broker_url, "orders")
    url = make_url(database).set(username=role, password="x").render_as_string(hide_password=False)
    receiver = Receiver(broker_url, url, tmp_path / "log", "orders")
    raw_broker.send(message("o1"))
    raw_broker.send(Raw(b"garbage"))
    try:
        # The role cannot read the tables.
        assert receiver.launch().wait(60) == 1
        assert "permission denied for schema core" in receiver.text()
        assert f"harness migrate --grants {role}" in receiver.text()
        # The role can read but not write, so the messages stay unacknowledged.
        state.sql(f"GRANT USAGE ON SCHEMA core TO {role}")
        state.sql(f"GRANT SELECT ON ALL TABLES IN SCHEMA core TO {role}")
        receiver.launch()
        until(lambda: receiver.count_logged("the database rejects writes, holding"), 60)
        assert receiver.count_logged("permission denied for")
        assert receiver.count_logged("harness migrate --grants ROLE")
        time.sleep(6)
        assert receiver.count_logged("the database rejects writes, holding") < 5, "no hot loop"
        assert (_count(state, "inbox"), _count(state, "dead_letters")) == (0, 0)
        assert receiver.alive
        assert not receiver.count_logged("holding 3 messages"), "a redelivered message is not held twice"
        for statement in grants("core", role):
            state.sql(statement)
        until(lambda: (_count(state, "inbox"), _count(state, "dead_letters")) == (1, 1), 60, "the receiver resumes")
        raw_broker.empty(60)
        assert receiver.stop() == 0
        assert "Traceback" not in receiver.text()
    finally:
        receiver.kill()
        raw_broker.close()
        state.close()


def _count(state: State, table: str) -> int:
    return int(state.sql(f"SELECT count(*) FROM core.{table}")[0][0])
