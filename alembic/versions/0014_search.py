"""Index dead letters by job, error and correlation ID.

Locks: dead_letters SHARE, which blocks its writers while each CREATE INDEX reads it.

Earlier releases work with it unchanged.
"""

from alembic import op

revision = "0014"
down_revision = "0013"
branch_labels = None
depends_on = None

INDEXES = {
    "dead_letters_job_idx": ["service", "job_id"],
    "dead_letters_error_idx": ["service", "fingerprint", "id"],
    "dead_letters_correlation_idx": ["service", "correlation_id"],
}


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    for name, columns in INDEXES.items():
        op.create_index(name, "dead_letters", columns, schema=schema, if_not_exists=True)


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    for name in INDEXES:
        op.drop_index(name, table_name="dead_letters", schema=schema)
