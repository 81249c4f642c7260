"""Observe the network calls, files, locks, threads and subprocesses of tracked tasks through Python's audit events."""

import functools
import os
import socket
import ssl
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from harness.tracking.observation import OBSERVED, Observation
from harness.tracking.stack import Role

_KINDS = {
    "network": ("socket.connect",),
    "file": ("open", "os.remove", "os.rename", "os.rmdir", "os.truncate", "os.link", "os.symlink"),
    "lock": ("fcntl.flock", "fcntl.lockf"),
    "subprocess": ("subprocess.Popen", "os.system", "os.posix_spawn", "os.fork", "os.forkpty"),
    "concurrency": ("_thread.start_new_thread", "_thread.start_joinable_thread"),
}
_EVENTS = {event: kind for kind, events in _KINDS.items() for event in events}


@functools.cache
def observe_effects() -> None:
    """Install the hooks in this process, once. Python cannot remove an audit hook."""
    sys.addaudithook(_on_audit)
    # No audit event reports the use of a pooled connection, which an earlier task may have opened.
    for owner, name in ((socket.socket, "send"), (socket.socket, "sendall"), (ssl.SSLSocket, "send")):
        setattr(owner, name, _observe_sends(getattr(owner, name)))


def _on_audit(event: str, args: tuple[Any, ...]) -> None:
    if event in _EVENTS and (observation := OBSERVED.get()) is not None:
        with suppress(Exception):  # it would abort the task's operation
            kind = _EVENTS[event]
            if kind == "network":
                _record_socket(observation, args[0])
            elif kind not in observation.profile.effects and (event != "open" or _is_write(*args)):
                _record(observation, kind)


def _observe_sends(send: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(send)
    def observed_send(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if (observation := OBSERVED.get()) is not None and id(self) not in observation.sockets:
            with suppress(Exception):
                # The event loop also writes to itself and for database drivers. Its connects are observed.
                if not sys._getframe(1).f_globals["__name__"].startswith("asyncio."):
                    _record_socket(observation, self)
        return send(self, *args, **kwargs)

    return observed_send


def _is_write(path: Any, mode: Any, flags: int) -> bool:
    return bool(flags & (os.O_WRONLY | os.O_RDWR)) and not isinstance(path, int) and path != os.devnull


def _record_socket(observation: Observation, connection: Any) -> None:
    is_metrics = connection.type == socket.SOCK_DGRAM  # such as StatsD
    if is_metrics or _record(observation, "network"):
        observation.sockets.add(id(connection))


def _record(observation: Observation, kind: str) -> bool:
    """Record an effect, unless a job would handle it or it is not the body's. Return whether it was recorded."""
    origin = observation.find_origin()
    if origin is None or Role.plumbing in origin.roles or Role.database in origin.libraries:
        return False
    if Role.asyncio in origin.roles:
        observation.add_effect("coroutine", origin)
    observation.add_effect("cache" if Role.cache in origin.libraries else kind, origin)
    return True
