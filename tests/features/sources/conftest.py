"""One receiver per module and broker. It must survive every message that the tests send."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.conftest import BROKERS
from tests.features.sources.running import Receiver
from tests.jobs.enqueue.conftest import Shop, shop
from tests.rigs.raw_messages import RawBroker
from tests.rigs.servers import Servers
from tests.rigs.workers import State

__all__ = ["Shop", "shop"]


@dataclass
class ReceiverRig:
    """A broker, a database and a receiver for all sources."""

    broker: str
    database: str
    folder: Path
    raw_broker: RawBroker
    state: State
    receiver: Receiver

    def ids(self, like: str) -> list[str]:
        """Return the inbox job IDs with this prefix."""
        rows = self.state.sql("SELECT job_id FROM core.inbox WHERE starts_with(job_id, :like)", like=like)
        return sorted(row.job_id for row in rows)


@pytest.fixture(scope="module", params=BROKERS)
def place(
    request: pytest.FixtureRequest, servers: Servers, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ReceiverRig]:
    amqp = request.param == "rabbitmq"
    broker = servers.rabbitmq_url() if amqp else servers.redis_url()
    database, folder = servers.databases().make(), tmp_path_factory.mktemp("receive")
    state, raw_broker = State(database), RawBroker(broker, "orders")
    receiver = Receiver(broker, database, folder / "receiver.log").start()
    yield ReceiverRig(broker, database, folder, raw_broker, state, receiver)
    receiver.kill()
    raw_broker.close()
    state.close()
    servers.databases().drop(database)
    if amqp:
        servers.close_rabbitmq_url(broker)
