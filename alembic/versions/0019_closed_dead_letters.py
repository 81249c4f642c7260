"""Index closed dead letters for pruning, and mark their fences.

Locks: dead_letters SHARE, which blocks its writers while CREATE INDEX reads it.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa

from alembic import op

revision = "0019"
down_revision = "0018"
branch_labels = None
depends_on = None

NAME = "dead_letters_closed_idx"


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    op.execute(
        f"UPDATE \"{schema}\".processed_jobs f SET closed = true WHERE f.state = 'dead' AND f.closed IS NULL"
        f' AND NOT EXISTS (SELECT FROM "{schema}".dead_letters d'
        " WHERE d.job_id = f.job_id AND d.consumer = f.consumer AND d.resolved_at IS NULL)"
    )
    closed = sa.text("resolved_at IS NOT NULL")
    op.create_index(NAME, "dead_letters", ["service", "resolved_at"], schema=schema, postgresql_where=closed)


def downgrade() -> None:
    op.drop_index(NAME, table_name="dead_letters", schema=op.get_context().version_table_schema)
