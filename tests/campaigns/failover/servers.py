"""Brokers on loopback: Redis behind Sentinel, RabbitMQ 4 and an SQS mock."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from harness.dev.process import ProcessTree
from harness.dev.valkey import Valkey, find_binary
from tests.rigs.workers import until

#: The variable that names a conda environment with RabbitMQ 4.


class RedisNode(Valkey):
    """A server without a password or persistence, configured by `config`."""

    def __init__(self, folder: Path, config: str = "", *options: str) -> None:
        super().__init__(folder)
        self.config, self.options = config, options

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.port}/0"

    def ask(self, *command: Any) -> Any:
        client: Any = self.client()
        with client:
            return client.execute_command(*command)

    def _launch(self) -> ProcessTree:
        (self.folder / "node.conf").write_text(f'bind 127.0.0.1\nport {self.port}\nsave ""\n{self.config}\n')
        return ProcessTree([find_binary(), "node.conf", *self.options], folder=self.folder, log=self.log)


class SentinelGroup:
    """A master, its replica and one sentinel."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self.master = stack.enter_context(RedisNode(folder / "master", "repl-diskless-sync-delay 0"))
        stack.callback(self.master.kill)  # it may be frozen
        self.replica = stack.enter_context(RedisNode(folder / "replica", f"replicaof 127.0.0.1 {self.master.port}"))
        until(lambda: self.replica.ask("INFO")["master_link_status"] == "up", 60)
        config = f"sentinel monitor jobs 127.0.0.1 {self.master.port} 1\nsentinel down-after-milliseconds jobs 2000"
        self.sentinel = stack.enter_context(RedisNode(folder / "sentinel", config, "--sentinel"))
        until(lambda: "+slave" in self.sentinel.log.read_text() or "+replica" in self.sentinel.log.read_text(), 60)
        self.url = f"sentinel://127.0.0.1:{self.sentinel.port}/0"
        self.options = {"master_name": "jobs"}

    def wait_for_promotion(self) -> None:
        until(lambda: "+switch-master" in self.sentinel.log.read_text(), 90)


@contextmanager
def mock_sqs() -> Iterator[str]:
    """Yield the broker URL of a moto server, with dummy credentials."""
    from moto.server import ThreadedMotoServer
    from moto.sqs.models import sqs_backends

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    try:
        yield f"sqs://dummy:dummy@127.0.0.1:{server.get_host_and_port()[1]}"
    finally:
        server.stop()
        for account in sqs_backends.values():  # moto keeps its queues in the process, for the next server
            account.reset()


def sqs_options(visibility_timeout: int) -> dict[str, Any]:
    return {
        "region": "us-east-1",
        "is_secure": False,
        "wait_time_seconds": 1,
        "polling_interval": 0.05,
        "visibility_timeout": visibility_timeout,
    }
