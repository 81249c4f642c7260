"""A private RabbitMQ for the tests, from the Debian package."""

from __future__ import annotations

import base64
import json
import os
import re
import shutil
import signal
import socket
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any, ClassVar

from harness.dev.process import ProcessTree, ServiceError, format_log_tail, free_port
from harness.dev.server import Service
from tests.rigs.urls import read_url

INSTALL_HINT = "rabbitmq-server is not installed (apt-get install rabbitmq-server)"

# Avoid Debian's wrapper on the PATH, which switches to the system broker's user and files.
_SCRIPTS = ("/usr/lib/rabbitmq/bin/rabbitmq-server", "/opt/homebrew/sbin/rabbitmq-server")

# Erlang terms load faster than rabbitmq.conf, for which RabbitMQ compiles all of its schemas.
_CONFIG = """\
[{{rabbit, [
    {{tcp_listeners, [{{"127.0.0.1", {port}}}]}},
    {{default_user, <<"harness">>}},
    {{default_pass, <<"{password}">>}},
    {{disk_free_limit, 50000000}},
    {{vm_memory_high_watermark, {{absolute, 1000000000}}}},
    {{collect_statistics_interval, 1000}},
    {{log, [{{console, [{{enabled, true}}, {{level, warning}}]}}, {{file, [{{file, false}}]}}]}}
    {settings}
  ]}},
  {{rabbitmq_management, [{{tcp_config, [{{ip, "127.0.0.1"}}, {{port, {http_port}}}]}}]}}
].
"""


# Limit Erlang's threads to leave CPU for the tests.
_ERL_ARGS = "+S 1:1 +SDio 1 +A 4 -kernel inet_dist_use_interface {127,0,0,1}"


def find_server() -> str | None:
    """Return the server's start script, or None if RabbitMQ is not installed."""
    if shutil.which("erl") is None or shutil.which("epmd") is None:
        return None
    return next((script for script in _SCRIPTS if os.access(script, os.X_OK)), None)


def with_few_plugins(script: str, folder: Path) -> str:
    """Return a copy of the start script that sees only the required plugins, which cuts startup by a third."""
    home, lean = Path(script).resolve().parents[1], folder / "home"
    there = {path.name.rpartition("-")[0]: path for path in (home / "plugins").glob("*/")}
    if "rabbit" not in there or lean.exists():  # the plugins are archives, or the copy exists
        return str(lean / "sbin" / "rabbitmq-server") if lean.exists() else script
    shutil.copytree(home / "sbin", lean / "sbin")
    (lean / "plugins").mkdir()
    todo = ["rabbit", "rabbitmq_management"]
    while todo:
        if (path := there.pop(todo.pop(), None)) is not None:
            (lean / "plugins" / path.name).symlink_to(path)
            described = next((path / "ebin").glob("*.app")).read_text()
            needs = re.search(r"{applications,\s*\[(.*?)\]", described, re.DOTALL)
            todo += re.findall(r"\w+", needs[1] if needs else "")
    return str(lean / "sbin" / "rabbitmq-server")


class RabbitMQ(Service):
    """A node with its own epmd, cookie and files that listens only on 127.0.0.1."""

    name: ClassVar[str] = "rabbitmq"
    start_timeout: ClassVar[float] = 120.0

    def __init__(self, folder: Path, settings: str = "") -> None:
        super().__init__(folder)
        self.settings = settings
        self.http_port = 0
        self.script = find_server()
        self.environment: dict[str, str] = {}
        self._epmd: ProcessTree | None = None

    @property
    def url(self) -> str:
        """``amqp://…//``, the default virtual host."""
        return self.vhost_url("/")

    def vhost_url(self, vhost: str) -> str:
        """The URL of a virtual host."""
        return f"amqp://harness:{self.password}@127.0.0.1:{self.port}/{vhost}"

    def add_vhost(self, name: str) -> str:
        """Create a virtual host and return its URL."""
        self.api("PUT", f"vhosts/{name}")
        self.api("PUT", f"permissions/{name}/harness", {"configure": ".*", "write": ".*", "read": ".*"})
        return self.vhost_url(name)

    def remove_vhost(self, name: str) -> None:
        """Delete a virtual host and its queues, closing its connections."""
        self.api("DELETE", f"vhosts/{name}")

    def api(self, method: str, path: str, body: object = None) -> Any:
        """Call the management API: ``api("GET", "queues/%2F")``. Raises urllib.error.HTTPError."""
        secret = base64.b64encode(f"harness:{self.password}".encode()).decode()
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.http_port}/api/{path}",
            method=method,
            data=None if body is None else json.dumps(body).encode(),
            headers={"Authorization": f"Basic {secret}"},
        )
        text = read_url(request)
        return json.loads(text) if text else None

    def stop(self, timeout: float = 30.0) -> None:
        """Stop the node and its epmd."""
        super().stop(timeout)
        if self._epmd is not None:
            self._epmd.kill()
            self._epmd.wait()
            self._epmd = None

    def _launch(self) -> ProcessTree:
        script = self.script
        if script is None:
            raise ServiceError(INSTALL_HINT)
        self.http_port = self.http_port or free_port()
        config = self.folder / "rabbitmq.config"
        config.touch(mode=0o600)
        config.write_text(
            _CONFIG.format(
                port=self.port,
                http_port=self.http_port,
                password=self.password,
                settings=f", {self.settings}" if self.settings else "",
            )
        )
        (self.folder / "plugins").write_text("[rabbitmq_management].\n")
        epmd_port = self._start_epmd()
        env = {
            "PATH": os.environ["PATH"],
            "LANG": "C.UTF-8",
            "HOME": str(self.folder),  # the Erlang cookie
            "RUNNING_UNDER_SYSTEMD": "true",  # makes the script exec the server
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(epmd_port),
            "ERL_CRASH_DUMP": str(self.folder / "erl_crash.dump"),
            "RABBITMQ_NODENAME": "harness@localhost",
            "RABBITMQ_DIST_PORT": str(free_port()),
            "RABBITMQ_CONF_ENV_FILE": "/dev/null",
            "RABBITMQ_CONFIG_FILE": str(config),
            "RABBITMQ_ADVANCED_CONFIG_FILE": str(self.folder / "none.config"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self.folder / "plugins"),
            "RABBITMQ_MNESIA_BASE": str(self.folder / "mnesia"),
            "RABBITMQ_LOG_BASE": str(self.folder / "logs"),
            "RABBITMQ_PID_FILE": str(self.folder / "pid"),
            "RABBITMQ_GENERATED_CONFIG_DIR": str(self.folder / "generated"),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": _ERL_ARGS,
            **self.environment,
        }
        script = with_few_plugins(script, self.folder)
        return ProcessTree([script], folder=self.folder, log=self.log, death_signal=signal.SIGKILL, env=env)

    def _start_epmd(self) -> int:
        """Start Erlang's name server. The one that RabbitMQ starts listens on all interfaces and never exits."""
        if self._epmd is not None:
            self._epmd.kill()
            self._epmd.wait()
        port = free_port()
        command = [
            str(shutil.which("epmd", path=self.environment.get("PATH"))),
            "-address",
            "127.0.0.1",
            "-port",
            str(port),
        ]
        self._epmd = ProcessTree(command, folder=self.folder, log=self.log, death_signal=signal.SIGKILL)
        while self._epmd.poll() is None:
            try:
                socket.create_connection(("127.0.0.1", port), timeout=1).close()
            except OSError:
                continue
            return port
        raise ServiceError(f"epmd exited with status {self._epmd.returncode}{format_log_tail(self.log)}")

    def _is_ready(self) -> bool:
        try:
            self.api("GET", "overview")
            with socket.create_connection(("127.0.0.1", self.port), timeout=2) as client:
                client.sendall(b"AMQP\x00\x00\x09\x01")
                return bool(client.recv(1))
        except OSError, urllib.error.URLError:
            return False
