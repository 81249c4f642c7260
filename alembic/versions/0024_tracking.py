"""Add tables for tracked tasks and for maintenance without beat.

Locks: none on existing tables.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import JSONB

from alembic import op

revision = "0024"
down_revision = "0023"
branch_labels = None
depends_on = None


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    op.create_table(
        "tracked_runs",
        sa.Column("id", sa.Text),
        *(sa.Column(name, sa.Text, nullable=False) for name in ("service", "worker", "task", "job_id", "queue")),
        sa.Column("attempt", sa.Integer, nullable=False),
        sa.Column("letter_id", sa.BigInteger),
        *(sa.Column(name, sa.LargeBinary, nullable=False) for name in ("body", "headers", "properties")),
        sa.Column("content_type", sa.Text),
        sa.Column("content_encoding", sa.Text),
        sa.Column("leased_until", sa.DateTime(timezone=True), nullable=False),
        sa.PrimaryKeyConstraint("id", name="tracked_runs_pkey"),
        schema=schema,
    )
    # The table is nearly always empty, and truncating it would lock out the workers.
    op.execute(f'ALTER TABLE "{schema}".tracked_runs SET (vacuum_truncate = false)')
    op.create_table(
        "task_profiles",
        sa.Column("service", sa.Text),
        sa.Column("task", sa.Text),
        sa.Column("profile", JSONB, nullable=False),
        sa.Column("updated_at", sa.DateTime(timezone=True), nullable=False, server_default=sa.text("now()")),
        sa.PrimaryKeyConstraint("service", "task", name="task_profiles_pkey"),
        schema=schema,
    )
    op.create_table(
        "maintenance",
        sa.Column("service", sa.Text),
        sa.Column("task", sa.Text),
        sa.Column("claimed_at", sa.DateTime(timezone=True), nullable=False, server_default=sa.text("now()")),
        sa.PrimaryKeyConstraint("service", "task", name="maintenance_pkey"),
        schema=schema,
    )


def downgrade() -> None:
    for table in ("maintenance", "task_profiles", "tracked_runs"):
        op.drop_table(table, schema=op.get_context().version_table_schema)
