"""Index the inbox by queue as well, so that the relay serves queues in turn, and by ID within one due time.

Locks: inbox SHARE, which blocks its writers while CREATE INDEX reads it.

Earlier releases work with it unchanged. They use `inbox_lanes_idx`, which therefore stays.
"""

import sqlalchemy as sa

from alembic import op

revision = "0029"
down_revision = "0028"
branch_labels = None
depends_on = None

EXPRESSIONS = (
    "least(greatest(priority, 0), 9)",
    "(CASE WHEN strpos(service, '/') > 0 THEN '' ELSE consumer END)",
    "hashtext(queue)",
    "coalesce(tenant, '')",
    "coalesce(leased_until, available_at)",
    "(id + 0)",
)


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    columns = ["service", *map(sa.text, EXPRESSIONS)]
    op.create_index("inbox_routes_idx", "inbox", columns, schema=schema, if_not_exists=True)


def downgrade() -> None:
    op.drop_index("inbox_routes_idx", schema=op.get_context().version_table_schema)
