"""Send PostgreSQL's cancel request from a thread.

The `cancel()` of psycopg2 and psycopg 3 holds the GIL until the server replies, and has no timeout. A silent server
would freeze the whole process. libpq is therefore called through ctypes, which releases the GIL.
"""

import _socket
import ctypes
import struct
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from functools import cache, partial
from typing import Any

from harness.db.dbapi.drivers import is_asyncpg
from harness.db.native_threads import start_native_thread

_CANCEL_REQUEST = 80877102
_SOCKET_TIMEOUT = 5.0
_ERROR_SIZE = 256


class CancelRequest:
    """A request to cancel the statement of a driver's connection. It is pending until it is confirmed or fails."""

    def __init__(self, connection: Any) -> None:
        self.is_pending = True
        try:
            start_native_thread(partial(self._run, _prepare(connection)))
        except Exception:  # the connection has been closed, or no thread can start
            self.is_pending = False

    def _run(self, send: Callable[[], object]) -> None:
        with suppress(Exception):  # a cancel request is best effort, and each driver has its own errors
            send()
        self.is_pending = False


def _prepare(connection: Any) -> Callable[[], object]:
    """Return a function that sends the request, even if the connection is closed meanwhile."""
    if is_asyncpg(connection):  # its own method needs its event loop to run
        original = connection._transport.get_extra_info("socket")
        protocol = connection._protocol
        packet = struct.pack("!4i", 16, _CANCEL_REQUEST, protocol.get_server_pid(), protocol.backend_secret)
        return partial(_send_packet, original.family, original.getpeername(), packet)
    owner = getattr(connection, "pgconn", None)
    libpq = _load_libpq("psycopg2._psycopg" if owner is None else type(owner).__module__)
    if libpq is None:  # psycopg's pure Python implementation uses ctypes itself
        return partial(connection.cancel)
    return partial(_send_with_libpq, libpq, libpq.PQgetCancel((owner or connection).pgconn_ptr))


@cache
def _load_libpq(extension: str) -> ctypes.CDLL | None:
    """Return the copy of libpq that an extension module is linked to, or None if it is out of reach."""
    try:
        libpq = ctypes.CDLL(str(sys.modules[extension].__file__))
        libpq.PQgetCancel.argtypes = [ctypes.c_void_p]
        libpq.PQgetCancel.restype = ctypes.c_void_p
        libpq.PQcancel.argtypes = [ctypes.c_void_p, ctypes.c_char_p, ctypes.c_int]
        libpq.PQfreeCancel.argtypes = [ctypes.c_void_p]
        libpq.PQfreeCancel.restype = None
    except KeyError, OSError, AttributeError:
        return None
    return libpq


def _send_with_libpq(libpq: ctypes.CDLL, key: int | None) -> None:
    if key is not None:
        libpq.PQcancel(key, ctypes.create_string_buffer(_ERROR_SIZE), _ERROR_SIZE)
        libpq.PQfreeCancel(key)


def _send_packet(family: int, address: Any, packet: bytes) -> None:
    with closing(_socket.socket(family)) as request:
        request.settimeout(_SOCKET_TIMEOUT)
        request.connect(address)
        request.sendall(packet)
        request.recv(1)  # the server hangs up when it has signalled the backend
