"""Find and advance identity sequences that lag behind their tables, as they do after logical replication."""

from collections.abc import Iterator
from typing import NamedTuple

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.schema.tables import tables_of

_IDENTITIES = text("""
    SELECT c.relname::text AS name, s.oid::regclass::text AS sequence,
        has_sequence_privilege(s.oid, 'SELECT, USAGE') AS readable
    FROM pg_class c JOIN pg_attribute a ON a.attrelid = c.oid AND a.attname = 'id' AND a.attidentity <> ''
    JOIN pg_depend d ON d.refobjid = c.oid AND d.refobjsubid = a.attnum AND d.deptype = 'i'
        AND d.classid = 'pg_class'::regclass
    JOIN pg_class s ON s.oid = d.objid
    WHERE c.relnamespace = to_regnamespace(:schema) AND c.relname = ANY(:names) AND has_table_privilege(c.oid, 'SELECT')
    ORDER BY 1
""")
_LAST_VALUE = text("SELECT coalesce(pg_sequence_last_value(CAST(:sequence AS regclass)), 0)")


class IdentitySequence(NamedTuple):
    """The sequence of one table. `behind` is None if this role may not read it."""

    table: str
    name: str
    highest_id: int
    behind: bool | None


def read_sequences(session: Session, schema: str) -> Iterator[IdentitySequence]:
    """Yield the identity sequence of each of the harness's tables that has used one."""
    names = [table.name for table in tables_of(schema).metadata.tables.values()]
    for table, sequence, readable in session.execute(_IDENTITIES, {"schema": schema, "names": names}).all():
        # The audit log still refers to dead letters that were pruned.
        pruned = f"(SELECT max(letter_id) FROM {schema}.audit_log)" if table == "dead_letters" else "0"
        # Read the table first, so that a concurrent insert cannot make the sequence look behind.
        if highest := session.scalar(text(f"SELECT greatest(max(id), {pruned}) FROM {schema}.{table}")):
            behind = session.scalar(_LAST_VALUE, {"sequence": sequence}) < highest if readable else None
            yield IdentitySequence(table, sequence, highest, behind)


def advance(session: Session, sequence: IdentitySequence) -> None:
    """Move a sequence past its table's highest ID. This requires its owner's privileges."""
    statement = text("SELECT setval(CAST(:name AS regclass), greatest(:highest, nextval(CAST(:name AS regclass))))")
    session.execute(statement, {"name": sequence.name, "highest": sequence.highest_id})
