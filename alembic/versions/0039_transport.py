"""Add the tables and the lease token for `broker="harness://"`.

Locks: inbox ACCESS EXCLUSIVE, for a change to the catalog only.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa

from alembic import op

revision = "0039"
down_revision = "0038"
branch_labels = None
depends_on = None


def time(name: str) -> sa.Column:
    return sa.Column(name, sa.DateTime(timezone=True), nullable=False, server_default=sa.text("now()"))


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    op.create_table(
        "feeds",
        sa.Column("service", sa.Text),
        sa.Column("token", sa.BigInteger),
        time("seen_at"),
        sa.Column("queues", sa.ARRAY(sa.Text), nullable=False, server_default="{}"),
        sa.PrimaryKeyConstraint("service", "token", name="feeds_pkey"),
        schema=schema,
    )
    op.create_table(
        "broadcasts",
        sa.Column("id", sa.BigInteger, sa.Identity(always=True)),
        *(sa.Column(name, sa.Text, nullable=False) for name in ("service", "exchange", "payload")),
        time("sent_at"),
        sa.PrimaryKeyConstraint("id", name="broadcasts_pkey"),
        schema=schema,
    )
    op.add_column("inbox", sa.Column("lease_token", sa.BigInteger), schema=schema)


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    op.drop_column("inbox", "lease_token", schema=schema)
    for table in ("broadcasts", "feeds"):
        op.drop_table(table, schema=schema)
