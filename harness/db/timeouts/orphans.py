"""End a transaction whose client has gone. Behind a silent proxy the server never notices, and keeps its locks."""

import time
from typing import Any, NamedTuple

from sqlalchemy import Connection

#: After SET ROLE, a session can neither see nor end those of its own login role.
_AS_LOGIN_ROLE = "SELECT CASE WHEN set_config('role', 'none', true) IS NOT NULL THEN {} END"
END_SESSIONS = "(SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE usename = session_user AND {})"
#: A promoted standby may reuse an ID, but only for a later transaction. The factor allows for the clocks' drift.
HAS_XID = "backend_xid = CAST(%(xid)s AS xid8)::xid AND xact_start <= now() - %(age)s * interval '0.99 s'"


class OwnTransaction(NamedTuple):
    """A transaction whose ID the server has told its client. That identifies its session behind any pooler."""

    xid: str
    #: The monotonic time by which it had begun.
    since: float

    def get_parameters(self) -> dict[str, Any]:
        """Return the parameters of `HAS_XID`."""
        return {"xid": self.xid, "age": time.monotonic() - self.since}

    def end(self, connection: Connection) -> None:
        """End the transaction's session, if it is still open."""
        evaluate(connection, END_SESSIONS.format(HAS_XID), **self.get_parameters())


def evaluate(connection: Connection, expression: str, **parameters: Any) -> Any:
    """Return the value of a SQL expression, as the login role, which stays in force until the transaction ends."""
    return connection.exec_driver_sql(_AS_LOGIN_ROLE.format(expression), parameters).scalar()
