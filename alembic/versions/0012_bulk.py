"""Add bulk operations, idempotent requests and an index on arguments.

Locks: dead_letters SHARE, which blocks its writers while CREATE INDEX reads it.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import JSONB

from alembic import op

revision = "0012"
down_revision = "0011"
branch_labels = None
depends_on = None

INDEX = "dead_letters_payload_idx"
NOW = sa.text("now()")


def time(name: str, **options) -> sa.Column:
    return sa.Column(name, sa.DateTime(timezone=True), **options)


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    op.create_table(
        "console_requests",
        sa.Column("service", sa.Text, primary_key=True),
        sa.Column("actor", sa.Text, primary_key=True),
        sa.Column("key", sa.Text, primary_key=True),
        sa.Column("digest", sa.LargeBinary, nullable=False),
        sa.Column("answer", JSONB, nullable=False),
        time("created_at", nullable=False, server_default=NOW),
        schema=schema,
    )
    op.create_table(
        "bulk_acts",
        sa.Column("id", sa.BigInteger, sa.Identity(always=True), primary_key=True),
        sa.Column("service", sa.Text, nullable=False),
        sa.Column("actor", sa.Text, nullable=False),
        sa.Column("action", sa.Text, nullable=False),
        sa.Column("reason", sa.Text),
        sa.Column("total", sa.Integer, nullable=False),
        sa.Column("rate", sa.Double),
        sa.Column("stop_after", sa.Integer),
        sa.Column("state", sa.Text, nullable=False, server_default=sa.text("'running'")),
        time("paced_at", nullable=False, server_default=NOW),
        time("leased_until"),
        time("created_at", nullable=False, server_default=NOW),
        time("ended_at"),
        time("settled_at"),
        sa.CheckConstraint("action IN ('replay', 'discard')", name=op.f("bulk_acts_action_check")),
        sa.CheckConstraint("state IN ('running', 'done', 'stopped', 'cancelled')", name=op.f("bulk_acts_state_check")),
        schema=schema,
    )
    op.create_index("bulk_acts_service_idx", "bulk_acts", ["service", "id"], schema=schema)
    op.create_table(
        "bulk_dead_letters",
        sa.Column("act_id", sa.BigInteger, primary_key=True),
        sa.Column("letter_id", sa.BigInteger, primary_key=True),
        sa.Column("replays", sa.Integer, nullable=False),
        sa.Column("result", sa.Text),
        sa.Column("error", sa.Text),
        time("at"),
        schema=schema,
    )
    open_rows = sa.text("result IS NULL OR result = 'replayed'")
    op.create_index(
        "bulk_dead_letters_open_idx",
        "bulk_dead_letters",
        ["act_id", "result", "letter_id"],
        schema=schema,
        postgresql_where=open_rows,
    )
    op.create_index(
        INDEX,
        "dead_letters",
        ["payload"],
        schema=schema,
        postgresql_using="gin",
        postgresql_ops={"payload": "jsonb_path_ops"},
        if_not_exists=True,
    )


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    op.drop_index(INDEX, table_name="dead_letters", schema=schema)
    for table in ("bulk_dead_letters", "bulk_acts", "console_requests"):
        op.drop_table(table, schema=schema)
