"""Explain why PostgreSQL did not let a role migrate."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from sqlalchemy import Engine, text
from sqlalchemy.exc import DBAPIError

from harness.db.errors import INSUFFICIENT_PRIVILEGE, sqlstate
from harness.schema.revisions import VERSION_TABLE

_ADVICE = text("""
    SELECT CASE
        WHEN n.oid IS NULL AND NOT has_database_privilege(current_database(), 'CREATE') THEN
            format('As the database''s owner, run: GRANT CREATE ON DATABASE %I TO %I', current_database(), current_user)
        WHEN NOT pg_has_role(c.relowner, 'USAGE') THEN
            format('Migrate as %s, which owns the tables.', CAST(c.relowner AS regrole))
        WHEN NOT (has_schema_privilege(n.oid, 'USAGE') AND has_schema_privilege(n.oid, 'CREATE')) THEN
            format('As the schema''s owner, run: GRANT USAGE, CREATE ON SCHEMA %I TO %I', n.nspname, current_user)
        ELSE 'The migrating role must own all of the harness''s tables and functions.'
    END
    FROM (SELECT) one_row
    LEFT JOIN pg_namespace n ON n.nspname = :schema
    LEFT JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = :table
""")


@contextmanager
def note_missing_privilege(engine: Engine, schema: str) -> Iterator[None]:
    """If PostgreSQL denies a statement in the block, add the remedy to that error as a note."""
    try:
        yield
    except DBAPIError as error:
        if sqlstate(error) == INSUFFICIENT_PRIVILEGE:
            with suppress(DBAPIError), engine.connect() as connection:
                error.add_note(connection.execute(_ADVICE, {"schema": schema, "table": VERSION_TABLE}).scalar_one())
        raise
