"""Add records of received messages.

Locks: none on existing tables.
"""

import sqlalchemy as sa

from alembic import op

revision = "0015"
down_revision = "0014"
branch_labels = None
depends_on = None


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    op.create_table(
        "received",
        sa.Column("id", sa.BigInteger, sa.Identity(always=True), primary_key=True),
        sa.Column("service", sa.Text, nullable=False),
        sa.Column("source", sa.Text, nullable=False),
        sa.Column("consumer", sa.Text, nullable=False),
        sa.Column("task", sa.Text, nullable=False),
        sa.Column("job_id", sa.Text, nullable=False),
        sa.Column("digest", sa.LargeBinary),
        sa.Column("body", sa.LargeBinary),
        sa.Column("headers", sa.LargeBinary),
        sa.Column("state", sa.Text),
        sa.Column("received_at", sa.DateTime(timezone=True), nullable=False, server_default=sa.text("now()")),
        sa.Column("ended_at", sa.DateTime(timezone=True)),
        schema=schema,
    )
    op.create_index("received_service_received_at_idx", "received", ["service", "received_at"], schema=schema)


def downgrade() -> None:
    op.drop_table("received", schema=op.get_context().version_table_schema)
