"""Create the payments and the subscriptions."""

import sqlalchemy as sa
from alembic import op

revision = "0001"
down_revision = None


def upgrade() -> None:
    op.create_table(
        "payments",
        sa.Column("name", sa.String(), primary_key=True),
        sa.Column("customer", sa.String(), nullable=False),
        sa.Column("cents", sa.Integer(), nullable=False),
        sa.Column("refund_of", sa.String()),
        sa.Column("state", sa.String(), nullable=False, server_default="due"),
        sa.Column("provider_id", sa.String()),
        sa.Column("created_at", sa.DateTime(timezone=True), nullable=False, server_default=sa.func.now()),
    )
    op.create_table(
        "subscriptions",
        sa.Column("id", sa.Integer(), primary_key=True),
        sa.Column("customer", sa.String(), nullable=False),
        sa.Column("cents", sa.Integer(), nullable=False),
        sa.Column("renews_on", sa.Date(), nullable=False, index=True),
        sa.Column("sent_for", sa.Date()),
    )


def downgrade() -> None:
    op.drop_table("subscriptions")
    op.drop_table("payments")
