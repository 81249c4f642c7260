"""End the statements that a task is waiting for.

PostgreSQL finishes a statement whose client has died, and commits it unless a transaction is open. A cancel request
names the client's own session, so a pooler passes it only to the backend that is serving that client. The client must
therefore still be connected.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from harness.db.dbapi.drivers import get_descriptor
from harness.db.native_threads import get_native
from harness.db.timeouts.cancel_request import CancelRequest
from harness.db.timeouts.sockets import has_input

#: Seconds by which cancelling its statements may delay a task's time limit or revocation.
TIMEOUT = 0.2
#: Seconds between cancel requests. PostgreSQL ignores one that overtakes its statement.
_REPEAT_AFTER = 0.08
_POLL = 0.005
#: libpq's results that repeat until a COPY has ended: PGRES_COPY_OUT, PGRES_COPY_IN and PGRES_COPY_BOTH.
_COPYING = (3, 4, 8)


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
