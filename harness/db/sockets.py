"""Find and detach the sockets that a forked process inherits from its parent."""

import os
import socket
import stat
import sys
from collections.abc import Iterable
from contextlib import suppress

#: Lists the open file descriptors of this process.
_OPEN = "/proc/self/fd" if sys.platform == "linux" else "/dev/fd"


def detach(descriptors: Iterable[int]) -> None:
    """Point these descriptors to /dev/null. Their numbers stay taken, so that a late close() hits nothing else."""
    null = os.open(os.devnull, os.O_RDWR)
    try:
        for descriptor in descriptors:
            with suppress(OSError):
                os.dup2(null, descriptor, inheritable=False)
    finally:
        os.close(null)


def open_connections() -> dict[int, tuple[int, int]]:
    """Map the descriptor of each open connection to an identity that forked processes share.

    Includes TCP and named Unix stream sockets, but not pipes or listening sockets. The result is empty if the system
    cannot list descriptors. Do not call this while another thread opens sockets.
    """
    found: dict[int, tuple[int, int]] = {}
    # With a default timeout, Python would make each socket non-blocking, in every process that shares it.
    default = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)
    try:
        for name in os.listdir(_OPEN):
            with suppress(OSError):
                state = os.fstat(int(name))
                if stat.S_ISSOCK(state.st_mode) and _is_connection(int(name)):
                    found[int(name)] = (state.st_dev, state.st_ino)
    except OSError:
        pass
    finally:
        socket.setdefaulttimeout(default)
    return found


def _is_connection(descriptor: int) -> bool:
    found = socket.socket(fileno=descriptor)
    try:
        return found.type == socket.SOCK_STREAM and bool(found.getpeername())
    finally:
        found.detach()
