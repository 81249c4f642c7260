"""Create the table of `once()` in a database that has none of the harness's other tables."""

import logging

from sqlalchemy import Table, func, select, text
from sqlalchemy.dialects import postgresql
from sqlalchemy.schema import CreateIndex, CreateTable

from harness.core.errors import TablesUnusable
from harness.db.timeouts.resuming import wait_for_resume
from harness.db.vendors import require_postgresql
from harness.features.once.databases import OnceDatabase, OnceDatabases
from harness.schema import capabilities
from harness.schema.duties import Duty, connecting_for

log = logging.getLogger("harness")
_DIALECT = postgresql.dialect()  # type: ignore[no-untyped-call]
#: The advisory lock that serializes concurrent deploys. IF NOT EXISTS alone does not.
_LOCK = 7_061_995_115
#: Unlike to_regclass(), this needs no privilege on the schema. Those are granted only after a first migration.
_EXISTS = text("SELECT EXISTS (SELECT FROM pg_class WHERE relnamespace = to_regnamespace(:schema) AND relname = :name)")


def build_statements(table: Table) -> list[str]:
    """Return the statements that create the schema, the table and its index, unless they exist."""
    creates = [CreateTable(table, if_not_exists=True).compile(dialect=_DIALECT)]
    creates += [CreateIndex(index, if_not_exists=True).compile(dialect=_DIALECT) for index in table.indexes]
    return [f"CREATE SCHEMA IF NOT EXISTS {table.schema}", *(str(create).strip() for create in creates)]


def build_grants(table: Table, role: str) -> list[str]:
    """Return the statements that let `role` write, prune and erase fences."""
    to = _DIALECT.identifier_preparer.quote_identifier(role)
    return [
        f"GRANT USAGE ON SCHEMA {table.schema} TO {to}",
        f"GRANT SELECT, INSERT, UPDATE, DELETE ON {table.fullname} TO {to}",
    ]


def has_table(database: OnceDatabase) -> bool:
    """Return whether the database has the table."""
    with database.pool.begin("once_database") as session:
        return capabilities.has(session, database.fences.table)


@wait_for_resume()
@connecting_for(Duty.MIGRATE)
def create_table(database: OnceDatabase) -> bool:
    """Create the table, and return False if it was there already. Raises ConfigError for an unsupported database."""
    table = database.fences.table
    if warning := require_postgresql(database.pool.engine):
        log.warning("%s: %s", database.pool.url.database, warning)
    with database.pool.begin("once_database") as session:
        session.execute(select(func.pg_advisory_xact_lock(_LOCK)))
        if session.scalar(_EXISTS, {"schema": table.schema, "name": table.name}):
            return False
        statements = build_statements(table)
        if session.scalar(select(func.to_regnamespace(table.schema))) is not None:
            del statements[0]  # it requires CREATE on the database even then
        for statement in statements:
            session.execute(text(statement))
    return True


def create_tables(databases: OnceDatabases, *, only: str | None = None) -> None:
    """Create the table in each database, or `only` in a Django alias. Raises TablesUnusable after trying them all."""
    if problems := [visit.problem for visit in databases.visit(create_table, only=only) if visit.error]:
        raise TablesUnusable(f"Cannot create {databases.fences.table} in:\n" + "\n".join(problems))
