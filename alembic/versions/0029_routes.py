"""Index the inbox by queue as well, so that the relay serves queues in turn, and by ID within one due time.

Locks: inbox SHARE if it is small and idle. Otherwise none: the index is built concurrently.

Earlier releases work with it unchanged. They use `inbox_lanes_idx`, which therefore stays.
"""

from alembic import op
from harness.schema.index_builds import create_index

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
    create_index("inbox_routes_idx", "inbox", f"(service, {', '.join(EXPRESSIONS)})")


def downgrade() -> None:
    op.drop_index("inbox_routes_idx", schema=op.get_context().version_table_schema)
