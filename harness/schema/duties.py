"""Ask PostgreSQL whether a role has the privileges for a kind of work, before any of it is attempted."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar
from enum import Enum
from typing import Any

from harness.schema.revisions import VERSION_TABLE
from harness.schema.tables import tables_of

#: Reads only the catalogs, which need no privilege on the schema.
_QUERY = """
    WITH who AS (SELECT oid AS role FROM pg_roles WHERE rolname = coalesce(%(role)s, current_user)),
    home AS (SELECT oid AS schema FROM pg_namespace WHERE nspname = %(schema)s),
    tables AS (SELECT c.* FROM pg_class c, home WHERE relnamespace = schema AND relname = ANY(%(tables)s))
    SELECT CASE WHEN schema IS NULL THEN has_database_privilege(role, current_database(), 'CREATE')
        ELSE has_schema_privilege(role, schema, 'USAGE') AND {condition} END
    FROM who LEFT JOIN home ON true
"""
_MAY_WRITE = """NOT EXISTS (
    SELECT FROM tables, unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) verb
    WHERE relname IN ('processed_jobs', 'inbox', 'dead_letters', 'once_fences')
        AND NOT has_table_privilege(role, oid, verb)
)"""


class Duty(Enum):
    """A kind of work, with the SQL condition under which a role may do it."""

    RUN = _MAY_WRITE
    MIGRATE = """has_schema_privilege(role, schema, 'CREATE')
        AND NOT EXISTS (SELECT FROM tables WHERE NOT pg_has_role(role, relowner, 'USAGE'))"""
    ERASE = f"""{_MAY_WRITE} AND NOT EXISTS (
        SELECT FROM tables WHERE relname = 'audit_messages' AND NOT has_table_privilege(role, oid, 'DELETE'))"""
    REORDER = f"""{_MAY_WRITE} AND NOT EXISTS (
        SELECT FROM tables JOIN pg_depend ON refobjid = tables.oid AND deptype = 'i'
        JOIN pg_sequence ON seqrelid = objid WHERE NOT has_sequence_privilege(role, seqrelid, 'UPDATE'))"""


#: The work for which this context opens connections.
DUTY: ContextVar[Duty] = ContextVar("harness_duty", default=Duty.RUN)


@contextmanager
def connecting_for(duty: Duty) -> Iterator[None]:
    """Set `DUTY` for the block."""
    with DUTY.set(duty):
        yield


def may_perform(raw: Any, duty: Duty, schema: str, role: str | None = None) -> bool:
    """Return whether `role`, or else the current role of the DBAPI connection `raw`, has the privileges for `duty`."""
    tables = [VERSION_TABLE, *(table.name for table in tables_of(schema).metadata.tables.values())]
    with closing(raw.cursor()) as cursor:
        cursor.execute(_QUERY.format(condition=duty.value), {"role": role, "schema": schema, "tables": tables})
        return any(row[0] for row in cursor.fetchall())
