"""Add tables for the progress, results and cancellation of jobs.

Locks: none on existing tables.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa

from alembic import op

revision = "0031"
down_revision = "0030"
branch_labels = None
depends_on = None


def create(name: str, time: str, *columns: sa.Column) -> None:
    schema = op.get_context().version_table_schema
    op.create_table(
        name,
        *(sa.Column(column, sa.Text, nullable=False) for column in ("job_id", "consumer", "service", "task")),
        sa.Column("tenant", sa.Text),
        *columns,
        sa.Column(time, sa.DateTime(timezone=True), nullable=False, server_default=sa.text("now()")),
        sa.PrimaryKeyConstraint("job_id", "consumer", name=f"{name}_pkey"),
        schema=schema,
    )
    op.create_index(f"{name}_prune_idx", name, ["service", time], schema=schema)


def upgrade() -> None:
    create(
        "job_progress",
        "started_at",
        sa.Column("run", sa.BigInteger, nullable=False),
        sa.Column("worker", sa.Text, nullable=False),
        sa.Column("binding", sa.Boolean, nullable=False),
        sa.Column("attempt", sa.Integer, nullable=False),
        sa.Column("attempted_at", sa.DateTime(timezone=True), nullable=False, server_default=sa.text("now()")),
        sa.Column("done", sa.Double),
        sa.Column("total", sa.Double),
        sa.Column("message", sa.Text),
    )
    create(
        "job_outcomes",
        "updated_at",
        sa.Column("done", sa.Boolean, nullable=False, server_default=sa.text("false")),
        sa.Column("result", sa.LargeBinary),
        sa.Column("cancellation", sa.Text),
        sa.Column("binding", sa.Boolean, nullable=False, server_default=sa.text("false")),
    )


def downgrade() -> None:
    for table in ("job_outcomes", "job_progress"):
        op.drop_table(table, schema=op.get_context().version_table_schema)
