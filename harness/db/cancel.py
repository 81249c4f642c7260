"""End the statements that this process's connections are waiting for.

PostgreSQL finishes a statement whose client has died, and commits it unless a transaction is open. A cancel request
names the client's own session, so a pooler passes it only to the backend that is serving that client. The client must
therefore still be connected.
"""

import math
import os
import select
import stat
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from harness.db.cancel_request import CancelRequest
from harness.db.drivers import TxStatus, get_descriptor, get_status, is_asyncpg
from harness.db.native_threads import get_native

#: Seconds to wait for the statements to end.
TIMEOUT = 5.0
#: The seconds to wait instead, and for how many seconds, once statements have failed to end.
_SHORT_TIMEOUT = 0.1
_SHORT_FOR = 30.0
#: Seconds between cancel requests. PostgreSQL ignores one that overtakes its statement.
_REPEAT_AFTER = 0.2
_POLL = 0.02
_CLASSES = {"psycopg2.extensions": "connection", "psycopg": "BaseConnection", "asyncpg": "Connection"}


class WaitLimit:
    """The time for which a worker waits for a stopped task's statements.

    Its event loop is blocked meanwhile, and an outage makes all tasks reach their time limits together. After one wait
    has been in vain, the next ones are therefore short.
    """

    def __init__(self) -> None:
        self._short_until = -math.inf

    def wait(self, end: Callable[[float], bool]) -> bool:
        """Call `end` with the seconds that it may take, and return its result: whether the statements have ended."""
        if time.monotonic() < self._short_until:
            return end(_SHORT_TIMEOUT)
        if not (has_ended := end(TIMEOUT)):
            self._short_until = time.monotonic() + _SHORT_FOR
        return has_ended


def end_statements(find: Callable[[], Iterable[object]], timeout: float = TIMEOUT) -> bool:
    """Cancel the statement of each driver connection that `find` returns. Return whether all of them ended in time."""
    sleep = get_native("time", "sleep", time.sleep)
    busy = _select_busy(find())
    deadline = time.monotonic() + timeout
    requests: dict[int, CancelRequest] = {}

    def has_pending() -> bool:  # a request that arrives late could hit the connection's next statement
        return any(request.is_pending for request in requests.values())

    while (busy or has_pending()) and time.monotonic() < deadline:
        for connection in busy:
            if id(connection) not in requests or not requests[id(connection)].is_pending:
                requests[id(connection)] = CancelRequest(connection)
        repeat_at = min(time.monotonic() + _REPEAT_AFTER, deadline)
        sleep(_POLL)
        while (has_pending() or any(map(_is_unanswered, busy))) and time.monotonic() < repeat_at:
            sleep(_POLL)
        # Another thread may have gone on to its next statement. An idle connection of asyncpg never answers.
        busy = [each for each in _select_busy(find()) if _is_unanswered(each) and not is_asyncpg(each)]
    return not (busy or has_pending())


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
