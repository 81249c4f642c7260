"""Do nothing: 0020 replaces this revision's index.

Locks: none on existing tables.
"""

revision = "0008"
down_revision = "0007"
branch_labels = None
depends_on = None


def upgrade() -> None:
    pass


def downgrade() -> None:
    pass
