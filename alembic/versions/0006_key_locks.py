"""Order jobs by sequence alone, with advisory locks per key.

Locks: inbox SHARE, which blocks its writers while CREATE INDEX reads it; inbox ACCESS EXCLUSIVE briefly, to drop an
index.

Earlier releases work with it unchanged, but do not publish jobs in order.
"""

from pathlib import Path
from runpy import run_path

import sqlalchemy as sa

from alembic import op

revision = "0006"
down_revision = "0005"
branch_labels = None
depends_on = None

ENQUEUE_BEFORE = "0005_same_arguments.py"

# The PL/pgSQL equivalent of `KeyLocks.take`. See harness/store/key_locks.py.
LOCK = """
CREATE FUNCTION "{schema}".lock_key(service text, ordering_key text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    hashed CONSTANT text := '{schema}.inbox:' || service || '/';
    every CONSTANT bigint := (hashtextextended(hashed, 0) >> 41 & 8388607) + 1;
    key bigint := (hashtextextended(hashed || ordering_key, 0) >> 41 & 8388607) + 1;
    taken CONSTANT bigint[] := coalesce(nullif(current_setting('harness.key_locks', true), ''), '{}');
BEGIN
    IF NOT taken && ARRAY[key, every] THEN
        IF cardinality(taken) >= current_setting('max_locks_per_transaction')::int THEN
            key := every;
        END IF;
        PERFORM pg_try_advisory_xact_lock_shared(
            key << 40 | (nextval('"{schema}".inbox_generation') & 1099511627775));
        PERFORM set_config('harness.key_locks', (taken || key)::text, true);
    END IF;
END $$
"""

# Positions used to be (xid, sequence). Renumber each key whose order would differ by sequence alone.
RENUMBER = """
WITH positions AS MATERIALIZED (
    SELECT service, ordering_key, xid, sequence FROM "{schema}".inbox WHERE sequence IS NOT NULL
    UNION SELECT service, ordering_key, xid, sequence FROM "{schema}".order_places
), keys AS (
    SELECT DISTINCT service, ordering_key FROM (
        SELECT *, lag(sequence) OVER (PARTITION BY service, ordering_key ORDER BY xid, sequence) AS previous
        FROM positions
    ) p WHERE previous >= sequence
), numbered AS MATERIALIZED (
    SELECT *, nextval('"{schema}".inbox_generation') AS number
    FROM (SELECT * FROM positions JOIN keys USING (service, ordering_key) ORDER BY xid, sequence) p
), jobs AS (
    UPDATE "{schema}".inbox t SET sequence = n.number FROM numbered n
    WHERE (t.service, t.ordering_key, t.xid, t.sequence) = (n.service, n.ordering_key, n.xid, n.sequence)
)
UPDATE "{schema}".order_places t SET sequence = n.number FROM numbered n
WHERE (t.service, t.ordering_key, t.xid, t.sequence) = (n.service, n.ordering_key, n.xid, n.sequence)
"""
# Later code running on the old tables gives a replay a new xid and its old sequence. It keeps its dead letter's place.
ALIGN_REPLAYS = """
UPDATE "{schema}".inbox i SET xid = p.xid FROM "{schema}".order_places p
WHERE p.letter_id = i.letter_id AND p.sequence = i.sequence AND p.xid <> i.xid
"""

INSERT = """        INSERT INTO "{schema}".inbox ("""
LOCK_FIRST = """        IF enqueue.ordering_key IS NOT NULL THEN
            PERFORM "{schema}".lock_key(enqueue.service, enqueue.ordering_key);
        END IF;
"""


def _run(statement: str) -> None:
    schema = op.get_context().version_table_schema
    op.execute(sa.text(statement.replace("{schema}", schema).replace(":", r"\:")))


def _enqueue_before() -> str:
    before = run_path(str(Path(__file__).with_name(ENQUEUE_BEFORE)))
    made: str = before["_enqueue"]('"{schema}"', before["KNOWN"])
    return made


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    op.create_index(
        "inbox_sequence_idx",
        "inbox",
        ["service", "ordering_key", "sequence"],
        schema=schema,
        postgresql_where=sa.text("sequence IS NOT NULL"),
    )
    _run(ALIGN_REPLAYS)
    _run(RENUMBER)
    op.drop_index("inbox_turn_idx", table_name="inbox", schema=schema)
    _run(LOCK)
    made = _enqueue_before()
    assert made.count(INSERT) == 1, "0003 has changed"
    _run(made.replace(INSERT, LOCK_FIRST + INSERT))


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    _run(_enqueue_before())
    _run('DROP FUNCTION "{schema}".lock_key(text, text)')
    op.create_index(
        "inbox_turn_idx",
        "inbox",
        ["service", "ordering_key", "xid", "sequence"],
        schema=schema,
        postgresql_where=sa.text("sequence IS NOT NULL"),
    )
    op.drop_index("inbox_sequence_idx", table_name="inbox", schema=schema)
