"""Add the tables of unique jobs and limits.

Locks: none on existing tables.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa

from alembic import op

revision = "0033"
down_revision = "0032"
branch_labels = None
depends_on = None

TIME = sa.DateTime(timezone=True)


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    now, false = sa.text("now()"), sa.text("false")
    op.create_table(
        "unique_jobs",
        *(sa.Column(name, sa.Text, nullable=False) for name in ("consumer", "job_id", "service", "name", "tiebreak")),
        sa.Column("sent_at", TIME, nullable=False),
        sa.Column("screened", sa.Boolean, nullable=False, server_default=false),
        sa.Column("registered_at", TIME, nullable=False, server_default=now),
        sa.Column("first_at", TIME, server_default=now),
        sa.Column("turn_at", TIME),
        sa.PrimaryKeyConstraint("consumer", "job_id", name="unique_jobs_pkey"),
        schema=schema,
    )
    op.create_index("unique_jobs_name_idx", "unique_jobs", ["service", "name"], schema=schema)
    op.create_table(
        "merged_jobs",
        *(sa.Column(name, sa.Text, nullable=False) for name in ("job_id", "consumer", "service", "task", "survivor")),
        sa.Column("tenant", sa.Text),
        sa.Column("skipped", sa.Boolean, nullable=False),
        sa.Column("merged_at", TIME, nullable=False, server_default=now),
        sa.PrimaryKeyConstraint("job_id", "consumer", name="merged_jobs_pkey"),
        schema=schema,
    )
    op.create_index("merged_jobs_survivor_idx", "merged_jobs", ["survivor"], schema=schema)
    op.create_index("merged_jobs_age_idx", "merged_jobs", ["service", "merged_at"], schema=schema)
    op.create_table(
        "limit_keys",
        *(sa.Column(name, sa.Text) for name in ("service", "name")),
        *(sa.Column(name, TIME) for name in ("charged_at", "paid_at", "promised_until", "held_until")),
        sa.Column("spacing", sa.Double),
        sa.PrimaryKeyConstraint("service", "name", name="limit_keys_pkey"),
        schema=schema,
    )
    op.create_table(
        "limit_overrides",
        *(sa.Column(name, sa.Text, nullable=False) for name in ("service", "name", "actor", "reason")),
        *(sa.Column(name, sa.Integer) for name in ("concurrency", "burst")),
        sa.Column("rate", sa.Text),
        sa.Column("since", TIME, nullable=False, server_default=now),
        sa.PrimaryKeyConstraint("service", "name", name="limit_overrides_pkey"),
        schema=schema,
    )
    # These tables are often nearly empty, and truncating them would lock out the workers.
    for table in ("unique_jobs", "limit_keys"):
        op.execute(f'ALTER TABLE "{schema}".{table} SET (vacuum_truncate = false)')


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    for table in ("limit_overrides", "limit_keys", "merged_jobs", "unique_jobs"):
        op.drop_table(table, schema=schema)
