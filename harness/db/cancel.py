"""End the statements that this process's connections are waiting for.

PostgreSQL finishes a statement whose client has died, and commits it unless a transaction is open. A cancel request
names the client's own session, so a pooler passes it only to the backend that is serving that client. The client must
therefore still be connected.
"""

import _socket
import os
import select
import stat
import struct
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from typing import Any

from harness.db.drivers import TxStatus, get_descriptor, get_status, is_asyncpg
from harness.db.native_threads import get_native

#: Seconds to wait for the statements to end.
TIMEOUT = 5.0
#: Seconds between cancel requests. PostgreSQL ignores one that overtakes its statement.
_REPEAT_AFTER = 0.2
_POLL = 0.02
_CANCEL_REQUEST = 80877102
_CLASSES = {"psycopg2.extensions": "connection", "psycopg": "BaseConnection", "asyncpg": "Connection"}


def end_statements(find: Callable[[], Iterable[object]]) -> bool:
    """Cancel the statement of each driver connection that `find` returns. Return whether all of them ended in time."""
    sleep = get_native("time", "sleep", time.sleep)
    deadline = time.monotonic() + TIMEOUT
    busy = _select_busy(find())
    while busy and time.monotonic() < deadline:
        for connection in busy:
            with suppress(Exception):
                _cancel(connection)
        repeat_at = time.monotonic() + _REPEAT_AFTER
        sleep(_POLL)
        while any(map(_is_unanswered, busy)) and time.monotonic() < repeat_at:
            sleep(_POLL)
        # Another thread may have gone on to its next statement. An idle connection of asyncpg never answers.
        busy = [each for each in _select_busy(find()) if _is_unanswered(each) and not is_asyncpg(each)]
    return not busy


def _select_busy(objects: Iterable[object]) -> list[Any]:
    classes = tuple(filter(None, (getattr(sys.modules.get(module), name, None) for module, name in _CLASSES.items())))
    # `isinstance` would evaluate lazy proxies.
    return [each for each in objects if issubclass(type(each), classes) and _may_be_busy(each)]


def _may_be_busy(connection: Any) -> bool:
    """Return False for a connection that is idle, closed or detached after a fork. asyncpg does not tell the first."""
    try:
        is_busy = is_asyncpg(connection) or get_status(connection) == TxStatus.BUSY
        return is_busy and stat.S_ISSOCK(os.fstat(get_descriptor(connection)).st_mode)
    except Exception:
        return False


def _is_unanswered(connection: Any) -> bool:
    """Return whether the server has yet to reply. A driver whose thread is paused leaves the reply in the socket."""
    poll = get_native("select", "poll", select.poll)()
    with suppress(Exception):
        poll.register(get_descriptor(connection), select.POLLIN)
    return _may_be_busy(connection) and not poll.poll(0)


def _cancel(connection: Any) -> None:
    if not is_asyncpg(connection):
        connection.cancel()
        return
    # asyncpg's own method needs its event loop to run.
    original = connection._transport.get_extra_info("socket")
    protocol = connection._protocol
    with closing(_socket.socket(original.family)) as request:
        request.settimeout(TIMEOUT)
        request.connect(original.getpeername())
        request.sendall(struct.pack("!4i", 16, _CANCEL_REQUEST, protocol.get_server_pid(), protocol.backend_secret))
        request.recv(1)  # the server hangs up when it has signalled the backend
