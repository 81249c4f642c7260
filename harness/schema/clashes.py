"""Find the application's objects that have the name of one of the harness's, before the first migration."""

from collections.abc import Iterator
from contextlib import contextmanager

from sqlalchemy import Connection, text
from sqlalchemy.exc import DBAPIError

from harness.core.errors import TablesUnusable
from harness.db.errors import first_line, sqlstate
from harness.schema.revisions import VERSION_TABLE
from harness.schema.tables import tables_of

#: duplicate_table, duplicate_object, duplicate_function and ambiguous_function.
_CLASH_SQLSTATES = ("42P07", "42710", "42723", "42725")
_HAS_OBJECTS = text("""
    SELECT EXISTS (
        SELECT FROM pg_depend WHERE refclassid = 'pg_namespace'::regclass AND refobjid = to_regnamespace(:schema)
            AND objid NOT IN (SELECT oid FROM pg_class WHERE relname = :version_table))
""")
#: A table brings a type of the same name.
_TAKEN = text("""
    SELECT relname::text FROM pg_class WHERE relnamespace = to_regnamespace(:schema) AND relname = ANY(:relations)
    UNION SELECT typname::text FROM pg_type WHERE typnamespace = to_regnamespace(:schema) AND typname = ANY(:tables)
    ORDER BY 1
""")
#: A function that is replaced gets a new row version.
_FUNCTIONS = text(
    "SELECT oid::regprocedure::text, xmin::text FROM pg_proc WHERE pronamespace = to_regnamespace(:schema)"
)


def is_shared(connection: Connection, schema: str) -> bool:
    """Return whether a schema that has no revision contains anything."""
    return bool(connection.scalar(_HAS_OBJECTS, {"schema": schema, "version_table": VERSION_TABLE}))


@contextmanager
def reject_clashes(connection: Connection, schema: str) -> Iterator[None]:
    """Raise TablesUnusable if the block, which creates all objects in one transaction, needs a name that is taken.

    Tables and indexes are looked up first, so that all are named at once. Any other clash shows in the attempt.
    """
    tables = tables_of(schema).metadata.tables.values()
    names = [table.name for table in tables]
    indexes = [str(index.name) for table in tables for index in table.indexes]
    if taken := connection.scalars(_TAKEN, {"schema": schema, "tables": names, "relations": names + indexes}).all():
        raise _build_error(schema, ", ".join(f"{schema}.{name}" for name in taken))
    functions = set(connection.execute(_FUNCTIONS, {"schema": schema}))
    try:
        yield
    except DBAPIError as error:
        if sqlstate(error) not in _CLASH_SQLSTATES:
            raise
        raise _build_error(schema, first_line(error)) from error
    if replaced := functions - set(connection.execute(_FUNCTIONS, {"schema": schema})):
        raise _build_error(schema, ", ".join(sorted(name for name, _ in replaced)))


def _build_error(schema: str, clash: str) -> TablesUnusable:
    return TablesUnusable(
        f"The schema {schema!r} already uses a name that the harness needs: {clash}. Nothing was changed. Set "
        'harness_schema to another schema, as in Harness(app, schema="jobs"), and migrate again.'
    )
