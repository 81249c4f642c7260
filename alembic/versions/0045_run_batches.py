"""Add the table of the run history.

Locks: none on existing tables.

Earlier releases work with it unchanged.
"""

from alembic import op

revision = "0045"
down_revision = "0044"
branch_labels = None
depends_on = None

# A search reads only the primary key, provided that VACUUM has marked the pages as visible. Hence the low thresholds.
TABLE = """
CREATE TABLE {schema}.run_batches (
    at timestamptz NOT NULL,
    id bigint NOT NULL,
    size integer NOT NULL,
    dropped integer NOT NULL,
    service text NOT NULL,
    keys integer[] NOT NULL,
    runs bytea NOT NULL,
    CONSTRAINT run_batches_pkey PRIMARY KEY (service, at, id) INCLUDE (size, keys)
) WITH (autovacuum_vacuum_insert_scale_factor = 0.01, autovacuum_vacuum_scale_factor = 0.02)
"""
INDEX = "CREATE INDEX run_batches_dropped_idx ON {schema}.run_batches (service, at) WHERE dropped > 0"


def upgrade() -> None:
    schema = f'"{op.get_context().version_table_schema}"'
    for statement in (TABLE, INDEX):
        op.execute(statement.format(schema=schema))


def downgrade() -> None:
    op.drop_table("run_batches", schema=op.get_context().version_table_schema)
