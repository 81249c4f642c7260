"""Add the columns that say for which sender's transaction a job waits, and until when.

Locks: inbox ACCESS EXCLUSIVE, briefly, to add two columns.

Earlier releases work with it unchanged.
"""

from alembic import op

revision = "0057"
down_revision = "0056"
branch_labels = None
depends_on = None


def upgrade() -> None:
    schema = f'"{op.get_context().version_table_schema}"'
    op.execute(f"ALTER TABLE {schema}.inbox ADD COLUMN sender text, ADD COLUMN sender_until timestamptz")


def downgrade() -> None:
    schema = f'"{op.get_context().version_table_schema}"'
    op.execute(f"ALTER TABLE {schema}.inbox DROP COLUMN sender, DROP COLUMN sender_until")
