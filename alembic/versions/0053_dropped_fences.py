"""Close the fences of jobs that 0.7 and earlier dropped, so that they are pruned.

Locks: none that a worker waits for. It updates only the fences of dead jobs that have no open dead letter.

Earlier releases work with it unchanged.
"""

from alembic import op

revision = "0053"
down_revision = "0052"
branch_labels = None
depends_on = None

# The first condition is that of processed_jobs_prune_idx, so the fences of completed jobs are not read.
CLOSE = """
UPDATE {schema}.processed_jobs SET closed = true WHERE ctid = ANY(ARRAY(
    SELECT f.ctid FROM {schema}.processed_jobs f
    WHERE (CASE WHEN state <> 'dead' OR closed THEN split_part(consumer, '/', 1) END) COLLATE "C" IS NULL
    AND NOT EXISTS (
        SELECT FROM {schema}.dead_letters d
        WHERE d.consumer = f.consumer AND d.job_id = f.job_id AND d.resolved_at IS NULL
    )
    FOR UPDATE OF f SKIP LOCKED
))
"""


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    op.execute(CLOSE.format(schema=f'"{schema}"'))


def downgrade() -> None:
    """Leave the fences closed, as every release since 0.8 writes them."""
