"""Add console tokens, and index dead letters by tenant.

Locks: dead_letters SHARE, which blocks its writers while CREATE INDEX reads it.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY

from alembic import op

revision = "0009"
down_revision = "0008"
branch_labels = None
depends_on = None

INDEX = "dead_letters_tenant_idx"


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    op.create_table(
        "console_tokens",
        sa.Column("id", sa.BigInteger, sa.Identity(always=True), primary_key=True),
        sa.Column("service", sa.Text, nullable=False),
        sa.Column("hash", sa.LargeBinary, nullable=False),
        sa.Column("name", sa.Text, nullable=False),
        sa.Column("permissions", ARRAY(sa.Text), nullable=False),
        sa.Column("tenants", ARRAY(sa.Text)),
        sa.Column("clearance", sa.SmallInteger, nullable=False),
        sa.Column("session_of", sa.BigInteger),
        sa.Column("created_at", sa.DateTime(timezone=True), nullable=False, server_default=sa.text("now()")),
        sa.Column("expires_at", sa.DateTime(timezone=True)),
        sa.UniqueConstraint("hash", name="console_tokens_hash_key"),
        schema=schema,
    )
    op.create_index(INDEX, "dead_letters", ["service", "tenant", "status", "id"], schema=schema, if_not_exists=True)


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    op.drop_index(INDEX, table_name="dead_letters", schema=schema)
    op.drop_table("console_tokens", schema=schema)
