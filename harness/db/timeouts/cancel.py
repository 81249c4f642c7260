"""End the statements that a task is waiting for.

PostgreSQL finishes a statement whose client has died, and commits it unless a transaction is open. A cancel request
names the client's own session, so a pooler passes it only to the backend that is serving that client. The client must
therefore still be connected.

The `cancel()` of psycopg2 and psycopg 3 holds the GIL until the server replies, and has no timeout. A silent server
would freeze the whole process. So a thread calls libpq through ctypes, which releases the GIL.
"""

import _socket
import ctypes
import struct
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import cache, partial
from typing import Any

from harness.db.dbapi.drivers import get_descriptor, is_asyncpg
from harness.db.native_threads import get_native, start_native_thread
from harness.db.timeouts.sockets import has_input

#: Seconds by which cancelling its statements may delay a task's time limit or revocation.
TIMEOUT = 0.2
#: Seconds between cancel requests. PostgreSQL ignores one that overtakes its statement.
_REPEAT_AFTER = 0.08
_POLL = 0.005
#: libpq's results that repeat until a COPY has ended: PGRES_COPY_OUT, PGRES_COPY_IN and PGRES_COPY_BOTH.
_COPYING = (3, 4, 8)
_CANCEL_REQUEST = 80877102
_SOCKET_TIMEOUT = 5.0
_ERROR_SIZE = 256


def end_statements(find: Callable[[], list[Any]], is_wanted: Callable[[], bool]) -> bool:
    """Cancel the statements of the connections that `find` returns, while `is_wanted()`. Return whether they ended."""
    sleep = get_native("time", "sleep", time.sleep)
    requests: list[CancelRequest] = []
    repeat_at = 0.0
    while True:
        busy = [connection for connection in find() if _is_unanswered(connection)]
        is_pending = any(request.is_pending for request in requests)  # it could hit the connection's next statement
        if not (busy or is_pending) or not is_wanted():
            return not busy
        if not is_pending and time.monotonic() >= repeat_at:
            requests = [CancelRequest(connection) for connection in busy]
            repeat_at = time.monotonic() + _REPEAT_AFTER
        sleep(_POLL)


def discard_reply(connection: Any, is_wanted: Callable[[], bool]) -> None:
    """Read the reply to a statement that psycopg 3 is about to abandon. Until then, the connection accepts no other.

    What has arrived is always read. The rest is awaited while `is_wanted()`.
    """
    pgconn = getattr(connection, "pgconn", None)
    if pgconn is None or pgconn.pipeline_status:
        return
    with suppress(Exception):  # the connection stays busy, and is replaced after the attempt
        while True:
            pgconn.consume_input()
            if pgconn.is_busy():  # the statement has sent only its first rows
                if not is_wanted():
                    return
                end_statements(lambda: [connection], is_wanted)
            elif (result := pgconn.get_result()) is None or result.status in _COPYING:
                return


def _is_unanswered(connection: Any) -> bool:
    """Return whether the server has yet to reply. A driver whose thread is paused leaves the reply in the socket."""
    try:
        return not has_input(get_descriptor(connection))
    except Exception:  # it has been closed
        return False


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
