"""RabbitMQ 4, from a conda environment."""

from __future__ import annotations

import json
import os
from pathlib import Path

from tests.rigs.rabbitmq import RabbitMQ

PREFIX = Path(os.environ.get("RABBITMQ4_PREFIX") or Path(__file__).parents[2] / "build/rabbitmq4")
SCRIPT = PREFIX / "lib/rabbitmq/sbin/rabbitmq-server"


def rabbitmq4_missing() -> str | None:
    """Return how to install RabbitMQ 4, or None if it is installed."""
    return None if SCRIPT.exists() else "micromamba create -y -p build/rabbitmq4 -c conda-forge 'rabbitmq-server>=4'"


class RabbitMQ4(RabbitMQ):
    """A node that joins the cluster of `seed`."""

    def __init__(self, folder: Path, seed: RabbitMQ4 | None = None) -> None:
        self.node, self.seed = f"{folder.name}@localhost", seed
        super().__init__(folder, f"{{cluster_nodes, {{['{seed.node}', '{self.node}'], disc}}}}" if seed else "")
        self.script = str(SCRIPT)
        self.environment = {"PATH": f"{PREFIX}/bin:{os.environ['PATH']}", "RABBITMQ_NODENAME": self.node}
        if seed:
            folder.mkdir()
            (folder / "state.json").write_text(json.dumps({"password": seed.password}))
            self.environment["HOME"] = str(seed.folder)  # for its Erlang cookie

    def _start_epmd(self) -> int:
        self.epmd_port: int = self.seed.epmd_port if self.seed else super()._start_epmd()
        return self.epmd_port
