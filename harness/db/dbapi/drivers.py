"""The differences between psycopg2, psycopg 3 and asyncpg connections. No other module reads driver state."""

import inspect
import re
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary

from psycopg2.extensions import JSON, JSONARRAY, JSONB, JSONBARRAY, register_type
from psycopg2.extensions import connection as PgConnection
from sqlalchemy.util import await_only

from harness.core.errors import TransactionRefused
from harness.db.errors import CommitRolledBack, DatabaseUnavailable
from harness.db.guard import ENDED, Phase, TransactionGuard
lazy from harness.db.charsets.encoding_names import normalize_encoding  # few processes need it

#: Connection arguments that change how statements behave, and so are not copied to the harness's own connections.
DRIVER_ARGUMENTS = ("autocommit", "connection_factory", "context", "cursor_factory", "prepare_threshold", "row_factory")
#: The warning "canceling wait for synchronous replication" in the server's languages. It has no SQLSTATE of its own.
_UNREPLICATED = re.compile(
    r"s[yi]n[ck]h?r\w+ repli|r[eé]pli\w+ s[yiíì]n[ck]h?r|синхрон\w+ репл|同期レプリ|同步复制|동기식 복제", re.IGNORECASE
)
#: The types that the harness reads with the driver's defaults: psycopg2's casters, and the OIDs for psycopg 3.
_DEFAULT_CASTERS: tuple[Any, ...] = (JSON, JSONARRAY, JSONB, JSONBARRAY)
_LOADED_TYPES = {"json": 114, "jsonb": 3802, "timestamptz": 1184}
_asyncpg_checks: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
#: For a connection of asyncpg that is committing, the SQL that has yet to precede its COMMIT.
_asyncpg_prefixes: dict[Any, str] = {}


class TxStatus(IntEnum):
    """The transaction status of a connection, numbered as in libpq."""

    IDLE = 0
    BUSY = 1
    OPEN = 2
    FAILED = 3
    LOST = 4


def unwrap(connection: Any) -> Any:
    """Return the driver's own connection behind a proxy or SQLAlchemy's asyncio adapter."""
    return getattr(connection, "driver_connection", connection)


def strip_proxies(raw: Any) -> Any:
    """Return a driver's connection without the proxies that tracing agents add."""
    return inspect.unwrap(raw) if hasattr(raw, "__wrapped__") else raw


def is_asyncpg(connection: Any) -> bool:
    """Return whether the connection uses asyncpg rather than libpq."""
    return hasattr(getattr(connection, "driver_connection", connection), "add_log_listener")


def get_status(connection: Any) -> int:
    """Return the `TxStatus` without a round trip. asyncpg reports a failed transaction as OPEN."""
    driver = getattr(connection, "driver_connection", connection)
    if isinstance(driver, PgConnection):
        return TxStatus.LOST if driver.closed else driver.get_transaction_status()
    if hasattr(driver, "pgconn"):
        status: int = driver.pgconn.transaction_status  # which libpq reports as LOST for a closed connection
        return status
    return TxStatus.LOST if driver.is_closed() else TxStatus.OPEN if driver.is_in_transaction() else TxStatus.IDLE


def get_descriptor(connection: Any) -> int:
    """Return the file descriptor of an open connection's socket."""
    driver = unwrap(connection)
    return int((driver._transport.get_extra_info("socket") if is_asyncpg(driver) else driver).fileno())


def get_backend_pid(connection: Any) -> int:
    """Return the ID of the server's process as the driver knows it. A pooler makes it up."""
    driver = unwrap(connection)
    return int(driver.get_server_pid() if is_asyncpg(driver) else driver.info.backend_pid)


def read_encodings(connection: Any) -> tuple[str, str]:
    """Return the server's and the client's encoding, without a round trip. Without a connection, both are UTF8."""
    driver = unwrap(connection)
    try:
        if isinstance(driver, PgConnection):
            read = driver.get_parameter_status
        elif is_asyncpg(driver):
            return driver.get_settings().server_encoding, "UTF8"
        else:
            read = driver.info.parameter_status
        server, client = read("server_encoding") or "UTF8", read("client_encoding") or "UTF8"
    except Exception:  # it is closed, which its next statement reports in the usual way
        return "UTF8", "UTF8"
    if client == "UTF8":
        return server, client
    return server, getattr(driver, "sent_encoding", None) or normalize_encoding(client)


def is_lost(connection: Any) -> bool:
    """Return whether this connection has broken. An error's text may be about another one (postgres_fdw, dblink)."""
    if get_status(connection) != TxStatus.LOST:
        return False
    if getattr(connection, "disconnect_reason", None) == "":
        with suppress(Exception):  # libpq has the server's last message until the connection is closed
            connection.disconnect_reason = (unwrap(connection).info.error_message or "").partition("\n")[0]
    return True


def use_default_loaders(cursor: Any) -> Any:
    """Make a cursor ignore the application's loaders, and return it. Django's leave jsonb as a string, for example."""
    if not hasattr(cursor, "adapters"):
        for caster in _DEFAULT_CASTERS:
            register_type(caster, cursor)
        return cursor
    import psycopg

    for oid in _LOADED_TYPES.values():
        cursor.adapters.register_loader(oid, psycopg.adapters.get_loader(oid, psycopg.pq.Format.TEXT))
    return cursor


def confirmed_commit(connection: Any, guard: TransactionGuard, send: Callable[[list[str]], object]) -> None:
    """Call `send` with the statements that must precede the COMMIT, and return only if the commit is durable.

    PostgreSQL reports no error for the COMMIT of a failed transaction, nor for one whose wait for a synchronous standby
    was cancelled. The first raises CommitRolledBack. The second closes the connection and raises DatabaseUnavailable,
    because a failover could still undo it.
    """
    guard.check_commit()
    closing = guard.tripwire.get_closing()
    if not closing and is_asyncpg(connection):
        connection.cursor().execute("SELECT 1")  # fails if the transaction has
    status = get_status(connection)
    if status == TxStatus.FAILED or (guard.ended and guard.active):
        raise CommitRolledBack(
            "The transaction failed or was rolled back just before its COMMIT, so nothing was committed. Look for "
            f"a before_commit listener that catches a database error.{guard.describe_error()}"
        )
    with ReplicationCheck(connection):
        try:
            send(closing)
        except Exception as error:
            guard.note_error(error)
            raise
    guard.note_commit()


class ReplicationCheck:
    """Closes the connection and raises DatabaseUnavailable if a commit in its block stops waiting for a standby."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._driver = unwrap(connection)
        self._notices: list[str] = []
        #: psycopg2 appends to a list. The other drivers call a listener.
        self._own = getattr(self._driver, "notices", None)

    def __enter__(self) -> None:
        if self._own is not None:
            self._driver.notices = self._notices
        else:
            self._get_method("add")(self._collect)

    def __exit__(self, kind: object, *_: object) -> None:
        if self._own is not None:
            self._driver.notices = self._own
        else:
            self._get_method("remove")(self._collect)
        if kind is None and self._notices and any(map(_UNREPLICATED.search, self._notices)):
            self._connection.close()
            raise DatabaseUnavailable("COMMIT was interrupted before a synchronous standby confirmed it")

    def _get_method(self, verb: str) -> Any:
        return getattr(self._driver, f"{verb}_{'log_listener' if is_asyncpg(self._driver) else 'notice_handler'}")

    def _collect(self, *args: Any) -> None:
        self._notices.append(getattr(args[-1], "message_primary", None) or str(args[-1]))


def guard_driver(driver: Any, guard: TransactionGuard) -> Callable[[], object] | None:
    """Reject `commit()` on the driver's object behind a proxy. Return a function that undoes this, if one is needed.

    The tripwire stops only the first COMMIT. A handler that rolled back and went on could commit again.
    """
    if is_asyncpg(driver):
        return _guard_asyncpg(strip_proxies(driver), guard)
    if (attributes := getattr(driver, "__dict__", None)) is None:
        return None
    commit = driver.commit
    before = attributes.get("commit")

    def check_and_commit() -> Any:
        try:
            guard.check_commit()
        except TransactionRefused as error:
            guard.note_violation(error)
            raise
        return commit()

    attributes["commit"] = check_and_commit
    return partial(attributes.update, commit=before) if before else partial(attributes.pop, "commit")


def _guard_asyncpg(driver: Any, guard: TransactionGuard) -> Callable[[], None]:
    """Reject statements once the job's transaction has ended, because asyncpg would commit each of them."""
    was_open = driver.is_in_transaction()

    def check() -> None:
        nonlocal was_open
        if driver.is_in_transaction():
            was_open = True
        elif was_open and guard.phase is Phase.HANDLER and guard.tripwire.is_set:
            guard.fail(ENDED + guard.describe_error())

    base: Any = type(driver)
    before = _asyncpg_checks.get(driver)
    driver.__class__ = base if before else _get_guarded_class(base)
    _asyncpg_checks[driver] = check

    def undo() -> None:
        driver.__class__ = base
        _asyncpg_checks[driver] = before

    return undo


@cache
def _get_guarded_class(base: Any) -> Any:
    """Return a subclass that checks before each operation. An asyncpg connection has no instance attributes."""

    def check_open(driver: Any) -> None:
        base._check_open(driver)
        _asyncpg_checks[driver]()

    return type(base.__name__, (base,), {"__slots__": (), "_check_open": check_open})


def commit_asyncpg(connection: Any, before: str) -> None:
    """Commit SQLAlchemy's adapter of asyncpg after the SQL `before`, in one round trip. Roll back if that fails.

    Both libraries track the transaction, so the COMMIT has to be theirs.
    """
    driver = strip_proxies(unwrap(connection))
    base: Any = type(driver)
    driver.__class__ = _get_prefixing_class(base)
    _asyncpg_prefixes[driver] = before
    try:
        connection.commit()
        if driver in _asyncpg_prefixes:
            raise CommitRolledBack("The transaction was rolled back just before its COMMIT, so nothing was committed.")
    except Exception:
        if get_status(driver) == TxStatus.OPEN:  # the server has skipped the COMMIT
            with suppress(Exception):  # the COMMIT's error is the one to report
                await_only(driver.execute("ROLLBACK"))
        raise
    finally:
        driver.__class__ = base
        _asyncpg_prefixes.pop(driver, None)


@cache
def _get_prefixing_class(base: Any) -> Any:
    def execute(driver: Any, query: str, *args: Any, **kwargs: Any) -> Any:
        if query.startswith("COMMIT") and driver in _asyncpg_prefixes:
            query = f"{_asyncpg_prefixes.pop(driver)}; {query}"
        return base.execute(driver, query, *args, **kwargs)

    return type(base.__name__, (base,), {"__slots__": (), "execute": execute})


def read_notifications(connection: Any) -> list[tuple[str, str]]:
    """Return the channels and payloads that a listening connection has received, without blocking."""
    if hasattr(connection, "pgconn"):
        connection.pgconn.consume_input()
        return [(note.relname.decode(), note.extra.decode()) for note in iter(connection.pgconn.notifies, None)]
    connection.poll()
    notes = [(note.channel, note.payload) for note in connection.notifies]
    connection.notifies.clear()
    return notes
