"""Work on connections' sockets: detect a dead peer, and find and detach those that a forked process inherits."""

import _socket
import os
import select
import socket
import stat
import struct
import sys
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress

from harness.db.native_threads import get_native

#: Lists the open file descriptors of this process.
_OPEN = "/proc/self/fd" if sys.platform == "linux" else "/dev/fd"
#: libpq options that detect a dead server. A URL overrides them.
KEEPALIVES = {"keepalives_idle": 10, "keepalives_interval": 5, "keepalives_count": 3, "tcp_user_timeout": 20_000}
_NAMES = ("TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_KEEPCNT", "TCP_USER_TIMEOUT")
#: The same as socket options, as far as this system has them.
_TCP_OPTIONS = {
    getattr(socket, name): value
    for name, value in zip(_NAMES, KEEPALIVES.values(), strict=True)
    if hasattr(socket, name)
}


@contextmanager
def detect_dead_peer(descriptor: int) -> Iterator[None]:
    """Apply `KEEPALIVES` to an open connection until the block ends."""
    before: dict[int, int] = {}
    # A duplicate, because the driver closes its descriptor if the connection breaks.
    with socket.socket(fileno=os.dup(descriptor)) as duplicate:
        try:
            for option, value in _TCP_OPTIONS.items() if duplicate.family != socket.AF_UNIX else ():
                before[option] = duplicate.getsockopt(socket.IPPROTO_TCP, option)
                duplicate.setsockopt(socket.IPPROTO_TCP, option, value)
            yield
        finally:
            with suppress(OSError):
                for option, value in before.items():
                    duplicate.setsockopt(socket.IPPROTO_TCP, option, value)


def measure_silence(descriptor: int) -> float | None:
    """Return the seconds since a connection has carried data, 0 if some is unread, or None if that is unknown."""
    with closing(_socket.socket(fileno=os.dup(descriptor))) as duplicate:  # gevent does not replace this class
        duplicate.setblocking(False)  # as libpq has it, whatever `socket.setdefaulttimeout` says
        with suppress(BlockingIOError):
            duplicate.recv(1, socket.MSG_PEEK)
            return 0.0
        if sys.platform != "linux" or duplicate.family == socket.AF_UNIX:
            return None
        sent, _, received = struct.unpack_from("3I", duplicate.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 56), 44)
        return float(min(sent, received)) / 1000


def has_input(descriptor: int) -> bool:
    """Return whether the peer has sent something or hung up. This does not wait."""
    if not hasattr(select, "poll"):  # eventlet removes it
        return _can_peek(descriptor)
    poll = get_native("select", "poll", select.poll)()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(0))


def _can_peek(descriptor: int) -> bool:
    with closing(_socket.socket(fileno=os.dup(descriptor))) as duplicate:
        duplicate.setblocking(False)
        try:
            duplicate.recv(1, socket.MSG_PEEK)
        except OSError as error:
            return not isinstance(error, BlockingIOError)
    return True


def detach(descriptors: Iterable[int]) -> None:
    """Point these descriptors to /dev/null. Their numbers stay taken, so that a late close() hits nothing else."""
    null = os.open(os.devnull, os.O_RDWR)
    try:
        for descriptor in descriptors:
            with suppress(OSError):
                os.dup2(null, descriptor, inheritable=False)
    finally:
        os.close(null)


def identify(descriptor: int) -> tuple[int, int] | None:
    """Return what tells a descriptor's file from any other, or None if it is closed."""
    try:
        state = os.fstat(descriptor)
    except OSError:
        return None
    return state.st_dev, state.st_ino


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
    except OSError:  # the system cannot list descriptors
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
