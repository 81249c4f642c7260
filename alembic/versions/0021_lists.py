"""Index the audit log, received messages and positions by service.

Locks: received SHARE, order_places SHARE and audit_log SHARE, which block their writers while each CREATE INDEX reads
the table.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa

from alembic import op

revision = "0021"
down_revision = "0020"
branch_labels = None
depends_on = None


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    not_done = sa.text("state IS DISTINCT FROM 'done'")
    op.create_index("received_open_idx", "received", ["service", "id"], schema=schema, postgresql_where=not_done)
    # Lock the audit log last, as every other transaction does.
    op.create_index("order_places_service_idx", "order_places", ["service", "letter_id"], schema=schema)
    op.create_index("audit_log_service_idx", "audit_log", ["service", "id"], schema=schema)
    op.create_index("audit_log_job_idx", "audit_log", ["service", "job_id"], schema=schema)


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    op.drop_index("received_open_idx", table_name="received", schema=schema)
    op.drop_index("order_places_service_idx", table_name="order_places", schema=schema)
    for name in ("audit_log_job_idx", "audit_log_service_idx"):
        op.drop_index(name, table_name="audit_log", schema=schema)
