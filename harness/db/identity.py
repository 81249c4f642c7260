"""Find out whether two connections lead to one database.

Names prove nothing: a pooler gives a database a second address, and a physical copy keeps its name and identifier.
"""

import os
import secrets
from typing import Any, NamedTuple

from sqlalchemy import Connection, Engine, func, select


class Address(NamedTuple):
    """The place of a database, as a client names it."""

    host: str
    port: str
    name: str

    @classmethod
    def of_connection(cls, connection: Connection) -> Address:
        """Return where a connection has gone, which a listener or `connect_args` may have chosen."""
        raw: Any = connection.connection.driver_connection
        return cls(raw.info.host, str(raw.info.port), raw.info.dbname)

    @classmethod
    def of_url(cls, engine: Engine) -> Address:
        """Return the address in an engine's URL. A host or name that it leaves out is empty."""
        given = engine.dialect.create_connect_args(engine.url)[1]
        port = given.get("port") or os.environ.get("PGPORT") or 5432
        return cls(given.get("hostaddr") or given.get("host", ""), str(port), given.get("dbname", ""))

    def __str__(self) -> str:
        return f"{self.name!r} at {self.host}:{self.port}"


def share_database(one: Connection, other: Connection) -> bool:
    """Return whether both reach one server process, or see each other's locks. This ends their transactions."""
    if _identify_backend(one) == _identify_backend(other):  # a pool of one cannot serve both at once
        return True
    key = secrets.randbits(63)
    one.execute(select(func.pg_advisory_xact_lock(key)))
    is_free = other.scalar(select(func.pg_try_advisory_xact_lock(key)))
    one.rollback()
    other.rollback()
    return not is_free


def _identify_backend(connection: Connection) -> tuple[Any, ...]:
    """Return values that only one server process has. A copy of the server has started at another microsecond."""
    query = select(func.pg_postmaster_start_time(), func.pg_backend_pid(), func.current_database())
    identity = tuple(connection.execute(query).one())
    connection.rollback()
    return identity
