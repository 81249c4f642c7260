"""Configure Flower for `harness dev`: loopback only, password protected, with persistent task history."""

import secrets
import urllib.error
import urllib.request
from collections.abc import Mapping
from http.client import HTTPException
from pathlib import Path

from harness.core.text import basic_auth
from harness.dev.process import ServiceError, free_port, port_is_free
from harness.dev.server import write_secret

_ADDRESS = "127.0.0.1"
_PORT = 5555
_USER = "harness"


class Flower:
    """Flower's command-line arguments, extra environment variables and URL, with a free port and a password.

    Args:
        folder: Keeps the password and task history between runs.
        env: Read for FLOWER_PORT, FLOWER_URL_PREFIX, FLOWER_BASIC_AUTH and FLOWER_AUTH.

    Raises:
        ServiceError: FLOWER_PORT is not a valid port.
    """

    def __init__(self, folder: Path, env: Mapping[str, str]) -> None:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        wanted = self.port = _wanted_port(env)
        self.remark = ""
        if not port_is_free(wanted):
            self.port = free_port()
            self.remark = f"  (port {wanted} is taken by another program)"
        self.arguments = [
            f"--address={_ADDRESS}",
            f"--port={self.port}",
            "--logging=warning",
            "--inspect_timeout=5000",  # milliseconds; the default of one second is too short on a busy machine
            "--persistent=True",
            f"--db={folder / 'memory'}",
        ]
        prefix = env.get("FLOWER_URL_PREFIX", "").strip("/")
        self._address = f"{_ADDRESS}:{self.port}/{prefix}".rstrip("/")
        self.url = f"http://{self._address}/"
        self.env: dict[str, str] = {}
        # Without a login, Flower shows task arguments to every local user and disables revoke and terminate.
        if not (env.get("FLOWER_BASIC_AUTH") or env.get("FLOWER_AUTH") or Path("flowerconfig.py").exists()):
            login = self.env["FLOWER_BASIC_AUTH"] = f"{_USER}:{_password(folder / 'password')}"
            self.url = f"http://{login}@{self._address}/"

    def is_ready(self) -> bool:
        """Return whether Flower is serving. The login distinguishes it from another instance on the same port."""
        request = urllib.request.Request(f"http://{self._address}/workers?json=1")
        if login := self.env.get("FLOWER_BASIC_AUTH"):
            request.add_header("Authorization", basic_auth(login))
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=2):
                return True
        except urllib.error.HTTPError as error:
            error.close()
            return error.code in (401, 403) and not login
        except OSError, HTTPException:
            return False


def _wanted_port(env: Mapping[str, str]) -> int:
    text = env.get("FLOWER_PORT") or str(_PORT)
    if not text.isdecimal() or not 0 < int(text) < 65_536:
        raise ServiceError(f"FLOWER_PORT must be a number from 1 to 65535, got {text!r}")
    return int(text)


def _password(file: Path) -> str:
    if not file.exists():
        write_secret(file, secrets.token_urlsafe(12))
    return file.read_text()
