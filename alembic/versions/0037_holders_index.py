"""Index holders by the time at which they were acquired, so that a count can skip those that a snapshot keeps.

Locks: holders SHARE if it is small and idle. Otherwise none: the index is built concurrently.

Earlier releases work with it unchanged.
"""

from alembic import op
from harness.schema.index_builds import create_index

revision = "0037"
down_revision = "0036"
branch_labels = None
depends_on = None


def upgrade() -> None:
    create_index("holders_acquired_idx", "holders", "(service, name, acquired_at)")


def downgrade() -> None:
    op.drop_index("holders_acquired_idx", schema=op.get_context().version_table_schema)
