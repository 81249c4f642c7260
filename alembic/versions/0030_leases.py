"""Add leases, an index of the jobs that wait for one, and the fences of `once()`.

Locks: inbox SHARE, which blocks its writers while the index is built.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa

from alembic import op

revision = "0030"
down_revision = "0029"
branch_labels = None
depends_on = None


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    now = sa.text("now()")
    op.create_table(
        "holders",
        sa.Column("generation", sa.BigInteger),
        sa.Column("name", sa.Text),
        *(sa.Column(name, sa.Text, nullable=False) for name in ("service", "consumer", "job_id", "task", "worker")),
        sa.Column("tenant", sa.Text),
        sa.Column("capacity", sa.Integer, nullable=False),
        sa.Column("acquired_at", sa.DateTime(timezone=True), nullable=False, server_default=now),
        sa.Column("expires_at", sa.DateTime(timezone=True), nullable=False),
        sa.PrimaryKeyConstraint("generation", "name", name="holders_pkey"),
        schema=schema,
    )
    op.create_index("holders_name_idx", "holders", ["service", "name"], schema=schema)
    op.create_index("holders_job_idx", "holders", ["job_id"], schema=schema)
    op.create_index("holders_expiry_idx", "holders", ["service", "expires_at"], schema=schema)
    # The table is nearly empty, and truncating it would lock out the workers.
    op.execute(f'ALTER TABLE "{schema}".holders SET (vacuum_truncate = false)')
    op.create_table(
        "once_fences",
        *(sa.Column(name, sa.Text) for name in ("service", "job_id", "consumer", "name")),
        sa.Column("run", sa.BigInteger, nullable=False),
        sa.Column("created_at", sa.DateTime(timezone=True), nullable=False, server_default=now),
        sa.PrimaryKeyConstraint("service", "job_id", "consumer", "name", name="once_fences_pkey"),
        schema=schema,
    )
    op.create_index(
        "inbox_waiters_idx",
        "inbox",
        ["service", "relay_error", "created_at"],
        schema=schema,
        postgresql_where=sa.text("starts_with(relay_error, 'waits for: ')"),
    )


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    op.drop_index("inbox_waiters_idx", schema=schema)
    for table in ("once_fences", "holders"):
        op.drop_table(table, schema=schema)
