"""Run the commands and health checks of compose.yaml as local processes, against the test's servers.

The image's `celery` commands run in forked processes (see `tests.rigs.forked`).
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil
from ruamel.yaml import YAML

from harness.dev.process import free_port, port_is_free
from tests.rigs.forked import Forked, celery
from tests.rigs.workers import ROOT

COMPOSE: dict[str, Any] = YAML(typ="safe").load(ROOT / "compose.yaml")
CONTAINERFILE = (ROOT / "Containerfile").read_text()
SERVICES: dict[str, Any] = COMPOSE["services"]
#: The services that run this project's image.
OURS = {name: service for name, service in SERVICES.items() if "build" in service}


def instruction(name: str) -> list[str]:
    """Return the arguments of each `name` instruction in the Containerfile, joining continued lines."""
    text = re.sub(r"\\\n", " ", CONTAINERFILE)
    return [line.split(maxsplit=1)[1] for line in text.splitlines() if line.split(maxsplit=1)[:1] == [name]]


def image_command(service: Mapping[str, Any]) -> list[str]:
    """Return the command of the container's PID 1."""
    entrypoint = service.get("entrypoint", json.loads(instruction("ENTRYPOINT")[0]))
    return [*entrypoint, *service.get("command", json.loads(instruction("CMD")[0]))]


def make_image_folder(folder: Path) -> Path:
    """Copy the files that the image's last stage takes from the repository."""
    folder.mkdir()
    for arguments in instruction("COPY"):
        if "--from" in arguments or arguments.split()[0] in ("pyproject.toml", "alembic", "harness"):
            continue
        *sources, target = arguments.split()
        for source in sources:
            place = folder / target / Path(source).name if target.endswith("/") else folder / target
            place.parent.mkdir(parents=True, exist_ok=True)
            if (ROOT / source).is_dir():
                shutil.copytree(ROOT / source, place, ignore=shutil.ignore_patterns("__pycache__"))
            else:
                shutil.copy(ROOT / source, place)
    return folder


@dataclass
class Stack:
    """The services on one PostgreSQL and one RabbitMQ. `secrets` is the output of deploy/make-env."""

    folder: Path
    secrets: Path
    database: str
    broker: str
    port: int = field(default_factory=free_port)
    worker_port: int = field(default_factory=free_port)
    metrics_port: int = field(default_factory=free_port)
    running: dict[str, Forked] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.image = make_image_folder(self.folder / "app")
        (self.folder / "beat").mkdir()

    def environment(self, name: str) -> dict[str, str]:
        """Return a service's `env_file` and `environment`, pointed at the test's servers."""
        values: dict[str, str] = {}
        for path in SERVICES[name].get("env_file", ()):
            lines = (self.secrets / Path(path).name).read_text().splitlines()
            values |= dict(line.split("=", 1) for line in lines)
        values |= SERVICES[name].get("environment", {})
        assert values["HARNESS_DATABASE_URL"].endswith("@postgres:5432/ledger")
        assert values["CELERY_BROKER_URL"].endswith("@rabbitmq:5672//")
        values |= {"HARNESS_DATABASE_URL": self.database, "CELERY_BROKER_URL": self.broker}
        values["HARNESS_METRICS_PORT"] = str(self.worker_port)
        clean = {key: value for key, value in os.environ.items() if not key.startswith(("HARNESS", "CELERY", "FLOWER"))}
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        return clean | {"PATH": path, "HOSTNAME": socket.gethostname(), "PYTHONUNBUFFERED": "1"} | values

    def here(self, words: list[str]) -> list[str]:
        """Substitute local ports and directories into a command, and unescape Compose's `$$`."""
        places = {
            "/var/lib/beat": str(self.folder / "beat"),
            "5555": str(self.port),
            "9809": str(self.worker_port),
            "9808": str(self.metrics_port),
            "0.0.0.0": "127.0.0.1",
            "$$": "$",
        }
        for place, there in places.items():
            words = [word.replace(place, there) for word in words]
        return words

    def run(self, name: str) -> subprocess.CompletedProcess[str]:
        """Run a one-shot service to completion."""
        return self._run(self.here(image_command(SERVICES[name])), name)

    def healthy(self, name: str) -> bool:
        """Run the service's health check, once its port is open."""
        kind, *words = SERVICES[name]["healthcheck"]["test"]
        if port_is_free({"flower": self.port, "worker": self.worker_port}[name]):
            return False
        command = self.here(["/bin/sh", "-c", *words] if kind == "CMD-SHELL" else words)
        return self._run(command, name).returncode == 0

    def start(self, name: str) -> None:
        """Start a service in its own session. It exits with the test process."""
        program, *words = self.here(image_command(SERVICES[name]))
        environment = self.environment(name)
        assert program == "celery"
        self.running[name] = Forked(words, self.image, environment, self.log(name))

    def log(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    def text(self, name: str) -> str:
        return self.log(name).read_text(errors="replace")

    def stop(self, name: str, seconds: float = 120) -> int:
        """Send SIGTERM to PID 1 only, as `docker stop` does, and return its exit code. Fails if a process remains."""
        process = self.running[name]
        process.send_signal(signal.SIGTERM)
        return process.wait(seconds)

    def close(self) -> None:
        for process in self.running.values():
            if process.poll() is None:
                for child in psutil.Process(process.pid).children(recursive=True):
                    child.kill()
                process.kill()
                process.wait(10)

    def _run(self, command: list[str], name: str) -> subprocess.CompletedProcess[str]:
        environment = self.environment(name)
        if command[0] == "celery":
            return celery(command[1:], environment, self.image, timeout=240)
        return subprocess.run(
            command, cwd=self.image, env=environment, check=False, capture_output=True, text=True, timeout=240
        )
