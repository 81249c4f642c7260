"""Mark a fence when its dead letter closes.

Locks: processed_jobs ACCESS EXCLUSIVE, briefly, to add a column; dead_letters SHARE ROW EXCLUSIVE, to add a trigger.

Earlier releases work with it unchanged, because a trigger maintains the column.
"""

from alembic import op

revision = "0018"
down_revision = "0017"
branch_labels = None
depends_on = None

# The transaction that closes a dead letter holds its fence. A job that succeeded is `done` and needs no mark.
CLOSE = """
CREATE FUNCTION {schema}.close_fence() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    UPDATE {schema}.processed_jobs SET closed = true
    WHERE job_id = OLD.job_id AND consumer = OLD.consumer AND state = 'dead';
    RETURN NULL;
END $$
"""
TRIGGERS = """
CREATE TRIGGER close_fence AFTER UPDATE ON {schema}.dead_letters FOR EACH ROW
WHEN (OLD.resolved_at IS NULL AND NEW.resolved_at IS NOT NULL) EXECUTE FUNCTION {schema}.close_fence();
CREATE TRIGGER close_fence_of_deleted AFTER DELETE ON {schema}.dead_letters FOR EACH ROW
WHEN (OLD.resolved_at IS NULL) EXECUTE FUNCTION {schema}.close_fence()
"""


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    op.execute(f'ALTER TABLE "{schema}".processed_jobs ADD COLUMN IF NOT EXISTS closed BOOLEAN')
    op.drop_index("processed_jobs_age_idx", table_name="processed_jobs", schema=schema, if_exists=True)
    op.execute(CLOSE.format(schema=f'"{schema}"'))
    op.execute(TRIGGERS.format(schema=f'"{schema}"'))


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    op.execute(f'DROP TRIGGER close_fence_of_deleted ON "{schema}".dead_letters')
    op.execute(f'DROP TRIGGER close_fence ON "{schema}".dead_letters')
    op.execute(f'DROP FUNCTION "{schema}".close_fence()')
    op.drop_column("processed_jobs", "closed", schema=schema)
