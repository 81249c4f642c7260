"""Store a retention period in each fence.

Locks: processed_jobs ACCESS EXCLUSIVE, briefly, to add a column; processed_jobs SHARE ROW EXCLUSIVE, to add a trigger.

Earlier releases work with it unchanged. They ignore the column, so a trigger stops them from pruning too early.
"""

from alembic import op

revision = "0007"
down_revision = "0006"
branch_labels = None
depends_on = None

# A waiting fence can always be deleted: its job may move to another consumer, or turn out to be a plain task.
KEEP = """
CREATE TRIGGER keep_remembered BEFORE DELETE ON {schema}.processed_jobs FOR EACH ROW
WHEN (OLD.remember > 0 AND OLD.state IN ('done', 'dead') AND CASE
    WHEN OLD.remember = 'infinity' THEN true
    ELSE now() < OLD.processed_at + OLD.remember * interval '1 second'
END) EXECUTE FUNCTION {schema}.keep_remembered()
"""


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    op.execute(
        f'ALTER TABLE "{schema}".processed_jobs ADD COLUMN IF NOT EXISTS remember DOUBLE PRECISION DEFAULT 0 NOT NULL'
    )
    op.execute(
        f'CREATE FUNCTION "{schema}".keep_remembered() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NULL; END $$'
    )
    op.execute(KEEP.format(schema=f'"{schema}"'))


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    op.execute(f'DROP TRIGGER keep_remembered ON "{schema}".processed_jobs')
    op.execute(f'DROP FUNCTION "{schema}".keep_remembered()')
    op.drop_column("processed_jobs", "remember", schema=schema)
