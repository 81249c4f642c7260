"""Index the dead letters whose arguments are not in `payload`, so that a search for an argument can read them.

Locks: dead_letters SHARE if it is small and idle. Otherwise the index is built concurrently.

Earlier releases work with it unchanged.
"""

from alembic import op
from harness.schema.index_builds import create_index

revision = "0055"
down_revision = "0054"
branch_labels = None
depends_on = None


def upgrade() -> None:
    create_index("dead_letters_undecoded_idx", "dead_letters", "(service, id) WHERE payload -> 'body' IS NOT NULL")


def downgrade() -> None:
    op.drop_index("dead_letters_undecoded_idx", schema=op.get_context().version_table_schema)
