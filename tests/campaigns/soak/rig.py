"""The servers, proxies and workers of one soak."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path

from tests.campaigns.crash_sweep.broker import Broker
from tests.campaigns.soak import traces
from tests.campaigns.soak.foreign import QUEUE
from tests.rigs.proxy import Proxy
from tests.rigs.servers import Databases, Servers, Service, Valkey
from tests.rigs.workers import ForkedWorker, State, Worker, until

#: Processes in the pool of each worker.
POOLS = (1, 4)


class SoakWorker(Worker):
    app = "tests.campaigns.soak.app"


class ForkedSoakWorker(ForkedWorker):
    """A faster-starting worker, for short runs and runs that restart no worker."""

    app = "tests.campaigns.soak.app"


def prepare(state: State) -> None:
    """Create the tables for orders, runs of ordered jobs and external calls."""
    state.sql("CREATE TABLE orders (job_id text PRIMARY KEY, key text, number int)")
    state.sql("CREATE TABLE order_runs (id bigserial PRIMARY KEY, key text, number int, over int[])")
    state.sql("CREATE TABLE calls (job_id text)")


class Rig:
    """Workers and the producer reach both servers through proxies. The checker connects directly.

    With `volatile`, Redis has no persistence. With `shares`, the suite's shared broker is used and cannot be restarted.
    """

    def __init__(
        self,
        servers: Servers,
        kind: str,
        folder: Path,
        *,
        volatile: bool = False,
        shares: bool = False,
        make: type[Worker] = SoakWorker,
    ) -> None:
        self.servers, self.kind, self.folder, self.volatile = servers, kind, folder, volatile
        #: The log tail of each worker that died and was restarted.
        self.ended: list[str] = []
        self.postgres = servers.own_postgres(**traces.SETTINGS)
        self.server: Service | None = None
        if not shares:
            self.server = servers.own_rabbitmq() if kind == "rabbitmq" else servers.own_redis()
        self.database_url = Databases(self.postgres.url).make()
        self.state = State(self.database_url)
        prepare(self.state)
        traces.install(self.state)
        self.broker = Broker.of(self.server) if self.server else Broker.on_shared(servers, kind)
        self.database_proxy, self.broker_proxy = Proxy(self.database_url), Proxy(self.broker.url)
        self.workers = [
            make(
                self.broker_proxy.url,
                self.database_proxy.url,
                folder / f"worker{number}.log",
                concurrency=size,
                environment={"CANVAS": "1"},
                harness_outage_hold=10.0,
                harness_watch="worker",
            )
            for number, size in enumerate(POOLS)
        ]

    def start(self) -> None:
        self._disable_persistence()
        for worker in self.workers:
            worker.launch()
        for worker in self.workers:
            what = f"worker ready, see {worker.log}"
            until(lambda worker=worker: worker.has_logged(" ready.") or not worker.alive, 240, what)
            assert worker.alive, worker.text()[-3000:]

    def _disable_persistence(self) -> None:
        if self.volatile:
            assert isinstance(self.server, Valkey)
            with self.server.client() as client:
                client.config_set("appendonly", "no")

    def restart(self, service: Service, *, kill: bool, downtime: float) -> None:
        """Stop or kill a server, and start it again after `downtime` seconds."""
        (service.kill if kill else service.stop)()
        time.sleep(downtime)
        service.start()
        (self.database_proxy if service is self.postgres else self.broker_proxy).aim(service.url)
        if service is self.server:
            self.broker = Broker.of(service)
            self._disable_persistence()

    def revive(self) -> int:
        """Relaunch dead workers without waiting for them, and return their number."""
        dead = [worker for worker in self.workers if not worker.alive]
        for worker in dead:
            self.ended.append(worker.text()[-3000:])
            with contextlib.suppress(AssertionError):
                worker.kill()
            worker.launch()
        return len(dead)

    def left(self) -> int:
        """Count the broker's ready and unacknowledged messages."""
        return self.broker.left("jobs") + self.broker.left(QUEUE)

    def close(self) -> None:
        for worker in self.workers:
            if worker.process is not None:
                worker.kill()
        self.state.close()
        for proxy in (self.database_proxy, self.broker_proxy):
            proxy.cut_all()
            proxy.close()
        if self.server is None and self.kind == "rabbitmq":
            self.servers.close_rabbitmq_url(self.broker.url)
