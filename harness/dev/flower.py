"""Configure Flower for `harness dev`: loopback only, password protected, with persistent task history."""

import secrets
import urllib.error
import urllib.request
from collections.abc import Mapping
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path

from harness.core.text import basic_auth
from harness.dev.process import ServiceError, free_port, port_is_free
from harness.dev.server import write_secret

_ADDRESS = "127.0.0.1"
_PORT = 5555
_USER = "harness"


@dataclass(frozen=True)
class Flower:
    """Flower's command-line arguments, extra environment variables and URL."""

    port: int
    path: str
    arguments: list[str]
    env: dict[str, str]
    url: str
    remark: str

    def is_ready(self) -> bool:
        """Return whether Flower is serving. The login distinguishes it from another instance on the same port."""
        request = urllib.request.Request(f"http://{_ADDRESS}:{self.port}/{self.path}workers?json=1")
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


def plan(folder: Path, env: Mapping[str, str]) -> Flower:
    """Choose Flower's port and password.

    Args:
        folder: Keeps the password and task history between runs.
        env: Read for FLOWER_PORT, FLOWER_URL_PREFIX, FLOWER_BASIC_AUTH and FLOWER_AUTH.

    Raises:
        ServiceError: FLOWER_PORT is not a valid port.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    wanted = _wanted_port(env)
    port = wanted if port_is_free(wanted) else free_port()
    arguments = [
        f"--address={_ADDRESS}",
        f"--port={port}",
        "--logging=warning",
        "--inspect_timeout=5000",  # milliseconds; the default of one second is too short on a busy machine
        "--persistent=True",
        f"--db={folder / 'memory'}",
    ]
    # Without a login, Flower shows task arguments to every local user and disables revoke and terminate.
    own = not (env.get("FLOWER_BASIC_AUTH") or env.get("FLOWER_AUTH") or Path("flowerconfig.py").exists())
    login = f"{_USER}:{_password(folder / 'password')}" if own else ""
    prefix = env.get("FLOWER_URL_PREFIX", "").strip("/")
    path = f"{prefix}/" if prefix else ""
    return Flower(
        port=port,
        path=path,
        arguments=arguments,
        env={"FLOWER_BASIC_AUTH": login} if own else {},
        url=f"http://{login}{'@' if own else ''}{_ADDRESS}:{port}/{path}",
        remark="" if port == wanted else f"  (port {wanted} is taken by another program)",
    )


def _wanted_port(env: Mapping[str, str]) -> int:
    text = env.get("FLOWER_PORT") or str(_PORT)
    if not text.isdecimal() or not 0 < int(text) < 65_536:
        raise ServiceError(f"FLOWER_PORT must be a number from 1 to 65535, got {text!r}")
    return int(text)


def _password(file: Path) -> str:
    if not file.exists():
        write_secret(file, secrets.token_urlsafe(12))
    return file.read_text()
