"""Vacuum fences when 2% of them are deleted, instead of 20%.

Locks: none on existing tables.
"""

from alembic import op

revision = "0022"
down_revision = "0021"
branch_labels = None
depends_on = None

SETTING = "autovacuum_vacuum_scale_factor"


def upgrade() -> None:
    op.execute(f'ALTER TABLE "{op.get_context().version_table_schema}".processed_jobs SET ({SETTING} = 0.02)')


def downgrade() -> None:
    op.execute(f'ALTER TABLE "{op.get_context().version_table_schema}".processed_jobs RESET ({SETTING})')
