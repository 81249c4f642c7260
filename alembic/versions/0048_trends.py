"""Add histograms to the counts of each task, and keep the same counts for each queue.

Locks: task_counts ACCESS EXCLUSIVE, for changes to the catalog only.

Earlier releases work with it unchanged.
"""

from alembic import op

revision = "0048"
down_revision = "0047"
branch_labels = None
depends_on = None

COLUMNS = """
ALTER TABLE {schema}.task_counts ADD COLUMN waits integer[], ADD COLUMN durations integer[], ADD COLUMN queue text
"""
# Earlier releases name the primary key of task_counts in their upsert, so the queue cannot become a part of it.
TABLE = """
CREATE TABLE {schema}.queue_counts (
    service text NOT NULL,
    slot timestamptz NOT NULL,
    queue text NOT NULL,
    completed bigint NOT NULL,
    retried bigint NOT NULL,
    failed bigint NOT NULL,
    timed bigint NOT NULL,
    seconds double precision NOT NULL,
    waits integer[],
    durations integer[],
    depth bigint,
    CONSTRAINT queue_counts_pkey PRIMARY KEY (service, slot, queue)
)
"""


def upgrade() -> None:
    schema = f'"{op.get_context().version_table_schema}"'
    for statement in (COLUMNS, TABLE):
        op.execute(statement.format(schema=schema))


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    op.drop_table("queue_counts", schema=schema)
    for column in ("waits", "durations", "queue"):
        op.drop_column("task_counts", column, schema=schema)
