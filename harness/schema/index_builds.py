"""Index a table that workers write to, without blocking them.

A migration calls `create_index` before its other statements, so that its transaction holds nothing that a concurrent
build would wait for.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Connection, Engine, text
from sqlalchemy.exc import DBAPIError

from alembic import context, op
from harness.db.errors import is_lock_timeout

log = logging.getLogger("harness")

#: A table of up to this many bytes is indexed in a few hundredths of a second.
SMALL_TABLE = 4 * 2**20
#: Milliseconds for which writers may queue behind the request for a small table's lock.
_BRIEF_WAIT = 100
_IS_LOCKED = """SELECT EXISTS (
    SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND relation = to_regclass(:table) AND mode = 'ShareLock'
)"""


@dataclass(frozen=True)
class NewIndex:
    """An index to build. `definition` is the SQL that follows the table's name in CREATE INDEX."""

    schema: str
    name: str
    table: str
    definition: str

    @property
    def full_name(self) -> str:
        return f'"{self.schema}".{self.name}'

    @property
    def full_table(self) -> str:
        return f'"{self.schema}".{self.table}'

    @property
    def validity_query(self) -> str:
        """The query for whether the index is usable. It returns no row if the index does not exist."""
        return f"SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass('{self.full_name}')"

    def get_concurrent_statements(self) -> list[str]:
        """Return the statements for use outside a transaction. The first removes what an interrupted build left."""
        return [
            f"DROP INDEX CONCURRENTLY IF EXISTS {self.full_name}",
            f"CREATE INDEX CONCURRENTLY {self.name} ON {self.full_table} {self.definition}",
        ]

    def get_blocking_statement(self) -> str:
        """Return the statement for use in a transaction.

        IF NOT EXISTS would accept an invalid index, and would lock the table even if there was nothing to build.
        """
        return f"""DO $$ BEGIN
    IF to_regclass('{self.full_name}') IS NULL THEN
        CREATE INDEX {self.name} ON {self.full_table} {self.definition};
    ELSIF NOT ({self.validity_query}) THEN
        RAISE 'The index {self.name} is invalid. If it is being built, wait for that. Otherwise run '
            'DROP INDEX CONCURRENTLY {self.full_name} and migrate again.';
    END IF;
END $$"""


def create_index(name: str, table: str, definition: str) -> None:
    """Add an index from a migration. It is built concurrently if whatever runs the migration allows that."""
    migration = op.get_context()
    options = context.config.attributes
    index = NewIndex(str(migration.version_table_schema), name, table, definition)
    if options.get("concurrently"):  # a script
        with migration.autocommit_block():
            op.execute("SET lock_timeout = 0")
            for statement in index.get_concurrent_statements():
                op.execute(statement)
            op.execute(f"SET lock_timeout = {options['lock_timeout']}")
    elif "build_concurrently" in options and not _prepare_blocking_build(op.get_bind(), index):
        # This transaction waits, with the lock that keeps other migrations out.
        op.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
        log.warning("Building index %s concurrently. This waits for the transactions that are open.", name)
        options["build_concurrently"](index)
    else:
        op.execute(index.get_blocking_statement())


def _prepare_blocking_build(connection: Connection, index: NewIndex) -> bool:
    """Return whether the index has been built beforehand, or its table is small and now locked."""
    if connection.scalar(text(_IS_LOCKED), {"table": index.full_table}):
        return True  # by this migration's previous index. A concurrent build would wait for that lock forever.
    is_valid = connection.scalar(text(index.validity_query))
    return _lock_if_small(connection, index.full_table) if is_valid is None else bool(is_valid)


def _lock_if_small(connection: Connection, table: str) -> bool:
    query = text("SELECT pg_relation_size(:table), current_setting('lock_timeout')")
    size, usual_wait = connection.execute(query, {"table": table}).one()
    if size > SMALL_TABLE:
        return False
    try:
        with connection.begin_nested():
            connection.execute(text(f"SET LOCAL lock_timeout = {_BRIEF_WAIT}"))
            connection.execute(text(f"LOCK TABLE {table} IN SHARE MODE"))
            connection.execute(text("SELECT set_config('lock_timeout', :wait, true)"), {"wait": usual_wait})
    except DBAPIError as error:
        if not is_lock_timeout(error):
            raise
        return False
    return True


def build_concurrently(engine: Engine, index: NewIndex, wait: float, on_connect: Callable[[int], object]) -> None:
    """Build an index on a connection of its own, and tell `on_connect` its process ID.

    Raises:
        DBAPIError: With a lock timeout, if another transaction stays open for `wait` seconds.
    """
    with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
        raw: Any = connection.connection.driver_connection
        try:
            pid = connection.scalar(text("SELECT pg_backend_pid()"))
            # A pooler reports another ID, and would pass these settings on to its other clients.
            if pid == raw.info.backend_pid:
                on_connect(pid)
                connection.execute(text(f"SET lock_timeout = {min(round(wait * 1000), 2**31 - 1)}"))
                connection.execute(text("SET statement_timeout = 0"))
            for statement in index.get_concurrent_statements():
                connection.execute(text(statement))
        finally:
            connection.invalidate()
