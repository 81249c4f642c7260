"""Add alerts, notifications and mutes.

Locks: none on existing tables.
"""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import JSONB

from alembic import op

revision = "0013"
down_revision = "0012"
branch_labels = None
depends_on = None


def time(name, **options):
    return sa.Column(name, sa.DateTime(timezone=True), **options)


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    now = {"nullable": False, "server_default": sa.text("now()")}
    op.create_table(
        "alerts",
        sa.Column("id", sa.BigInteger, sa.Identity(always=True)),
        sa.Column("key", sa.Text, nullable=False, server_default=sa.text("gen_random_uuid()")),
        sa.Column("service", sa.Text, nullable=False),
        sa.Column("subject", sa.Text, nullable=False),
        sa.Column("severity", sa.Text, nullable=False),
        sa.Column("title", sa.Text, nullable=False),
        sa.Column("count", sa.BigInteger, nullable=False),
        time("opened_at", **now),
        time("closed_at"),
        sa.PrimaryKeyConstraint("id", name="alerts_pkey"),
        schema=schema,
    )
    op.create_index(
        "alerts_open_key",
        "alerts",
        ["service", "subject"],
        unique=True,
        postgresql_where=sa.text("closed_at IS NULL"),
        schema=schema,
    )
    op.create_table(
        "alert_deliveries",
        sa.Column("id", sa.BigInteger, sa.Identity(always=True)),
        sa.Column("alert_id", sa.BigInteger, nullable=False),
        sa.Column("service", sa.Text, nullable=False),
        sa.Column("channel", sa.Text, nullable=False),
        sa.Column("event", sa.Text, nullable=False),
        sa.Column("key", sa.Text, nullable=False, server_default=sa.text("gen_random_uuid()")),
        sa.Column("content", JSONB, nullable=False),
        sa.Column("attempts", sa.Integer, nullable=False, server_default=sa.text("0")),
        time("created_at", **now),
        time("next_at", **now),
        time("leased_until"),
        time("sent_at"),
        sa.Column("error", sa.Text),
        sa.Column("reference", sa.Text),
        sa.PrimaryKeyConstraint("id", name="alert_deliveries_pkey"),
        sa.UniqueConstraint("alert_id", "channel", "event", name="alert_deliveries_alert_id_channel_event_key"),
        schema=schema,
    )
    op.create_index(
        "alert_deliveries_due_idx",
        "alert_deliveries",
        ["service", "next_at"],
        postgresql_where=sa.text("sent_at IS NULL"),
        schema=schema,
    )
    op.create_table(
        "alert_mutes",
        sa.Column("service", sa.Text),
        sa.Column("subject", sa.Text),
        time("muted_until", nullable=False),
        sa.Column("muted_by", sa.Text, nullable=False),
        sa.Column("muted_reason", sa.Text, nullable=False),
        sa.PrimaryKeyConstraint("service", "subject", name="alert_mutes_pkey"),
        schema=schema,
    )


def downgrade() -> None:
    for table in ("alert_mutes", "alert_deliveries", "alerts"):
        op.drop_table(table, schema=op.get_context().version_table_schema)
