"""During PostgreSQL and broker outages, a receiver loses nothing and does not spin."""

from __future__ import annotations

import time
from pathlib import Path

import psutil

from tests.campaigns.runner.brokers import list_queues
from tests.features.sources.running import Receiver, message
from tests.rigs.proxy import Proxy
from tests.rigs.raw_messages import Raw, RawBroker
from tests.rigs.servers import Postgres, Servers
from tests.rigs.workers import State, until


def _rows(state: State) -> int:
    return int(state.sql("SELECT count(*) FROM core.inbox")[0][0])


def test_receiver_survives_database_and_broker_outages(
    servers: Servers, broker_url: str, own_postgres: Postgres, own_database: str, tmp_path: Path
) -> None:
    """PostgreSQL is killed and the broker is made unreachable. `tests.campaigns.restarts` kills the broker."""
    state, raw_broker, proxy = State(own_database), RawBroker(broker_url, "orders"), Proxy(broker_url)
    receiver = Receiver(proxy.url, own_database, tmp_path / "log", "orders", "own", harness_receive_batch=5)
    receiver.start()
    try:
        raw_broker.send(message("first"))
        until(lambda: _rows(state) == 1, 60)
        own_postgres.kill()
        for number in range(20):
            raw_broker.send(message(f"o{number}"))
        raw_broker.send(Raw(b"garbage"), "own")
        until(lambda: receiver.count_logged("the database is unavailable, holding"), 60)
        spent = _cpu(receiver)
        until(lambda: receiver.count_logged("the database is unavailable") >= 1 and not own_postgres.running)
        time.sleep(5)
        assert _cpu(receiver) - spent < 1.5
        assert receiver.count_logged("the database is unavailable") < 6
        if raw_broker.amqp:
            assert not _redelivered(servers, broker_url)
        own_postgres.start()
        until(lambda: _rows(state) == 21 and len(state.letters()) == 1, 90, "the receiver resumes")

        proxy.aim("tcp://127.0.0.1:1")  # nothing listens there
        proxy.cut_all()
        until(lambda: receiver.count_logged("the broker is unavailable") >= 2, 60, "reconnecting has failed")
        proxy.aim(broker_url)
        until(lambda: receiver.count_logged("receive: ready") >= 2, 90, "it has connected again")
        raw_broker.send(message("o1"))
        raw_broker.send(message("last"))
        until(lambda: state.inbox("last"), 60)
        raw_broker.empty(60)
        assert _rows(state) == 22
        assert receiver.alive
        assert receiver.stop() == 0
    finally:
        receiver.kill()
        proxy.close()
        state.close()
        raw_broker.close()


def _cpu(receiver: Receiver) -> float:
    assert receiver.process is not None
    times = psutil.Process(receiver.process.pid).cpu_times()
    return float(times.user + times.system)


def _redelivered(servers: Servers, broker_url: str) -> int:
    queues = list_queues(servers.rabbitmq_api(), broker_url)
    return sum(queue.get("message_stats", {}).get("redeliver", 0) for queue in queues)
