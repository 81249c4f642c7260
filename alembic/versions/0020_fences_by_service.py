"""Index fences by service and age for pruning.

Locks: processed_jobs SHARE, which blocks its writers while CREATE INDEX reads it.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa

from alembic import op

revision = "0020"
down_revision = "0019"
branch_labels = None
depends_on = None

NAME = "processed_jobs_prune_idx"
SERVICE = "CASE WHEN state <> 'dead' OR closed THEN split_part(consumer, '/', 1) END"


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    columns = [sa.text(f'({SERVICE}) COLLATE "C"'), "remember", "processed_at"]
    op.create_index(NAME, "processed_jobs", columns, schema=schema, if_not_exists=True)


def downgrade() -> None:
    op.drop_index(NAME, table_name="processed_jobs", schema=op.get_context().version_table_schema)
