"""Add pauses, and index paused inbox rows.

Locks: inbox SHARE, which blocks its writers while CREATE INDEX reads it.

Earlier releases work with it unchanged, but ignore pauses.
"""

import sqlalchemy as sa

from alembic import op

revision = "0016"
down_revision = "0015"
branch_labels = None
depends_on = None


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    op.create_table(
        "pauses",
        sa.Column("service", sa.Text),
        sa.Column("what", sa.Text),
        sa.Column("name", sa.Text),
        sa.Column("reason", sa.Text, nullable=False),
        sa.Column("actor", sa.Text, nullable=False),
        sa.Column("since", sa.DateTime(timezone=True), nullable=False, server_default=sa.text("now()")),
        sa.Column("until", sa.DateTime(timezone=True)),
        sa.Column("rate", sa.Double),
        sa.Column("released_at", sa.DateTime(timezone=True), nullable=False, server_default=sa.text("now()")),
        sa.PrimaryKeyConstraint("service", "what", "name", name="pauses_pkey"),
        sa.CheckConstraint("what IN ('job', 'queue', 'tenant', 'key')", name=op.f("pauses_what_check")),
        schema=schema,
    )
    held = sa.text("relay_error = 'paused'")
    op.create_index("inbox_paused_idx", "inbox", ["service", "available_at"], schema=schema, postgresql_where=held)


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    op.drop_index("inbox_paused_idx", table_name="inbox", schema=schema)
    op.drop_table("pauses", schema=schema)
