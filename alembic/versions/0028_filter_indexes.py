"""Index dead letters by task and by reason, so that a filter with few matches does not scan the table.

Locks: dead_letters SHARE, which blocks its writers while the indexes are built.

Earlier releases work with it unchanged.
"""

from alembic import op

revision = "0028"
down_revision = "0027"
branch_labels = None
depends_on = None

INDEXES = {"dead_letters_task_idx": "task", "dead_letters_reason_idx": "reason"}


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    for name, column in INDEXES.items():
        op.create_index(name, "dead_letters", ["service", column, "id"], schema=schema, if_not_exists=True)


def downgrade() -> None:
    for name in INDEXES:
        op.drop_index(name, schema=op.get_context().version_table_schema)
