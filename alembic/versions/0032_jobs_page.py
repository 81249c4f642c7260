"""Index waiting jobs for operators, and count outcomes per task.

Locks: inbox SHARE if it is small and idle. Otherwise none: the indexes are built concurrently.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa

from alembic import op
from harness.schema.index_builds import create_index

revision = "0032"
down_revision = "0031"
branch_labels = None
depends_on = None

# Jobs that are due when they are enqueued never enter this index.
PARKED = """(
    service,
    (CASE
        WHEN relay_error IN ('waits for its turn', 'held by a transaction that is still open') THEN 'turn'
        WHEN relay_error = 'paused' THEN 'pause'
        WHEN starts_with(relay_error, 'waits for: ') THEN 'lease'
        WHEN relay_error <> 'goes on after a pause' THEN 'broker'
        WHEN failures -> -1 ->> 'kind' = 'not_ready' THEN 'ready'
        WHEN attempts > 0 OR failures <> '[]' THEN 'attempt'
        ELSE 'time' END),
    available_at, id, hashtext(task), hashtext(queue), hashtext(tenant)
) WHERE relay_error IS NOT NULL OR (leased_until IS NULL AND available_at - created_at > interval '1 s')"""
# Only outbox rows enter this one.
TASK_ID = """(
    coalesce(nullif(left(split_part(split_part(encode(headers, 'escape'), '"id":"', 2), '"', 1), 255), ''), job_id)
) WHERE strpos(service, '/') > 0"""
# Only jobs that carry another's correlation ID enter this one.
RELATED = "(service, correlation_id) WHERE correlation_id <> job_id"


def upgrade() -> None:
    create_index("inbox_parked_idx", "inbox", PARKED)
    create_index("inbox_task_id_idx", "inbox", TASK_ID)
    create_index("inbox_related_idx", "inbox", RELATED)
    schema = op.get_context().version_table_schema
    op.create_table(
        "task_counts",
        sa.Column("service", sa.Text),
        sa.Column("slot", sa.DateTime(timezone=True)),
        sa.Column("task", sa.Text),
        *(sa.Column(name, sa.BigInteger, nullable=False) for name in ("completed", "retried", "failed", "timed")),
        sa.Column("seconds", sa.Double, nullable=False),
        sa.PrimaryKeyConstraint("service", "slot", "task", name="task_counts_pkey"),
        schema=schema,
    )


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    for index in ("inbox_related_idx", "inbox_task_id_idx", "inbox_parked_idx"):
        op.drop_index(index, schema=schema)
    op.drop_table("task_counts", schema=schema)
