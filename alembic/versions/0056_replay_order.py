"""Index the pending dead letters of each ordering key, so that a replay finds those that it would overtake.

Locks: dead_letters SHARE if it is small and idle. Otherwise the index is built concurrently.

Earlier releases work with it unchanged.
"""

from alembic import op
from harness.schema.index_builds import create_index

revision = "0056"
down_revision = "0055"
branch_labels = None
depends_on = None


def upgrade() -> None:
    create_index(
        "dead_letters_order_idx",
        "dead_letters",
        "(service, ordering_key, sequence) WHERE status = 'pending_review' AND sequence IS NOT NULL",
    )


def downgrade() -> None:
    op.drop_index("dead_letters_order_idx", schema=op.get_context().version_table_schema)
