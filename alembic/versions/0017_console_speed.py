"""Add indexes for console lists, and the cause of a bulk operation.

Locks: dead_letters SHARE and audit_log SHARE, which block their writers while each CREATE INDEX reads the table;
bulk_acts ACCESS EXCLUSIVE, briefly, to add a column.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa

from alembic import op

revision = "0017"
down_revision = "0016"
branch_labels = None
depends_on = None

INDEXES = {
    "dead_letters_unresolved_idx": ("dead_letters", "created_at", "resolved_at IS NULL"),
    "audit_log_acts_idx": ("audit_log", "id", "action NOT IN ('dead_lettered', 'resolved', 'viewed')"),
}


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    for name, (table, column, where) in INDEXES.items():
        op.create_index(name, table, ["service", column], schema=schema, postgresql_where=sa.text(where))
    op.add_column("bulk_acts", sa.Column("cause_id", sa.BigInteger), schema=schema)


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    op.drop_column("bulk_acts", "cause_id", schema=schema)
    for name, (table, *_) in INDEXES.items():
        op.drop_index(name, table_name=table, schema=schema)
