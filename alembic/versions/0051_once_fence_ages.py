"""Index the fences of `once()` by age, so that pruning reads only the old ones.

Locks: once_fences SHARE if it is small and idle. Otherwise the index is built concurrently.

Earlier releases work with it unchanged.
"""

from alembic import op
from harness.schema.index_builds import create_index

revision = "0051"
down_revision = "0050"
branch_labels = None
depends_on = None


def upgrade() -> None:
    create_index("once_fences_age_idx", "once_fences", "(service, created_at)")


def downgrade() -> None:
    op.drop_index("once_fences_age_idx", schema=op.get_context().version_table_schema)
