"""Add worker status and job counters for the console, search by ID prefix, and the peak of each alert.

Locks: dead_letters SHARE and cause_deaths SHARE, which block their writers while the indexes are built; alerts ACCESS
EXCLUSIVE, briefly, to add columns; dead_letters ACCESS EXCLUSIVE, briefly, to drop an index.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import JSONB

from alembic import op

revision = "0025"
down_revision = "0024"
branch_labels = None
depends_on = None


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    op.create_table(
        "workers",
        sa.Column("service", sa.Text),
        sa.Column("run", sa.Text),
        sa.Column("status", JSONB, nullable=False),
        sa.Column("seen_at", sa.DateTime(timezone=True), nullable=False, server_default=sa.text("now()")),
        sa.PrimaryKeyConstraint("service", "run", name="workers_pkey"),
        schema=schema,
    )
    op.create_table(
        "job_counts",
        sa.Column("service", sa.Text),
        sa.Column("slot", sa.DateTime(timezone=True)),
        sa.Column("completed", sa.BigInteger, nullable=False),
        sa.Column("retried", sa.BigInteger, nullable=False),
        sa.PrimaryKeyConstraint("service", "slot", name="job_counts_pkey"),
        schema=schema,
    )
    ops = {"job_id": "text_pattern_ops"}
    op.create_index(
        "dead_letters_prefix_idx",
        "dead_letters",
        ["service", "job_id"],
        schema=schema,
        postgresql_ops=ops,
        if_not_exists=True,
    )
    op.create_index("cause_deaths_slot_idx", "cause_deaths", ["slot"], schema=schema, if_not_exists=True)
    op.add_column("alerts", sa.Column("peak", sa.BigInteger), schema=schema)
    op.add_column("alerts", sa.Column("peak_title", sa.Text), schema=schema)
    # The prefix index also serves equality lookups.
    op.drop_index("dead_letters_job_idx", table_name="dead_letters", schema=schema, if_exists=True)


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    op.create_index("dead_letters_job_idx", "dead_letters", ["service", "job_id"], schema=schema)
    op.drop_index("dead_letters_prefix_idx", table_name="dead_letters", schema=schema)
    op.drop_index("cause_deaths_slot_idx", table_name="cause_deaths", schema=schema)
    for column in ("peak_title", "peak"):
        op.drop_column("alerts", column, schema=schema)
    for table in ("job_counts", "workers"):
        op.drop_table(table, schema=schema)
