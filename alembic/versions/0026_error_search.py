"""Index the errors of dead letters for substring search.

Locks: dead_letters SHARE, which blocks its writers while the index is built.

Earlier releases work with it unchanged.
"""

from alembic import op

revision = "0026"
down_revision = "0025"
branch_labels = None
depends_on = None

# One key per three consecutive bytes, prefixed with the row's block of 16,384 IDs. See `harness.store.search`.
FUNCTION = """
CREATE OR REPLACE FUNCTION {schema}.trigram_keys(id bigint, content text) RETURNS bigint[]
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE COST 10000 AS $$
DECLARE
    bytes bytea := convert_to(lower(content), 'UTF8');
    block bigint := (id >> 14) << 24;
BEGIN
    RETURN ARRAY(
        SELECT block | (get_byte(bytes, i) << 16) | (get_byte(bytes, i + 1) << 8) | get_byte(bytes, i + 2)
        FROM (SELECT generate_series(0, length(bytes) - 3) AS i) positions
    );
END $$
"""
# A search reads the pending list once per block, so it is kept short.
INDEX = """
CREATE INDEX IF NOT EXISTS dead_letters_search_idx ON {schema}.dead_letters
USING gin ({schema}.trigram_keys(id, error_type || ': ' || error_message)) WITH (gin_pending_list_limit = 128)
"""


def _schema() -> str:
    context = op.get_context()
    return context.dialect.identifier_preparer.quote_schema(str(context.version_table_schema))


def upgrade() -> None:
    op.execute(FUNCTION.format(schema=_schema()))
    # Every role that writes dead letters calls it, even where default privileges revoke EXECUTE.
    op.execute(f"GRANT EXECUTE ON FUNCTION {_schema()}.trigram_keys TO PUBLIC")
    op.execute(INDEX.format(schema=_schema()))


def downgrade() -> None:
    op.execute(f"DROP INDEX IF EXISTS {_schema()}.dead_letters_search_idx")
    op.execute(f"DROP FUNCTION {_schema()}.trigram_keys")
