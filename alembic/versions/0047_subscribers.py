"""Queue the tripwire's triggers only in a job's transaction, so that logical replication can apply the harness's rows.

A subscription that switches to the tables' owner cannot fire a deferred trigger, even one that would do nothing. A
subscriber that has stopped for that reason continues by itself after this migration.

Locks: processed_jobs ACCESS EXCLUSIVE and processed_jobs SHARE ROW EXCLUSIVE, tripwires ACCESS EXCLUSIVE and tripwires
SHARE ROW EXCLUSIVE, for changes to the catalog only. They wait for the jobs that are running.

Earlier releases work with it unchanged.
"""

from alembic import op

revision = "0047"
down_revision = "0046"
branch_labels = None
depends_on = None

# The triggers stay enabled ALWAYS, because a job may set session_replication_role.
TRIGGER = """
DROP TRIGGER tripwire ON {schema}.{table};
CREATE CONSTRAINT TRIGGER tripwire AFTER INSERT ON {schema}.{table} DEFERRABLE INITIALLY DEFERRED
FOR EACH ROW {when} EXECUTE FUNCTION {schema}.{function}();
ALTER TABLE {schema}.{table} ENABLE ALWAYS TRIGGER tripwire
"""
IN_A_JOB = "current_setting('harness.open_jobs', true) <> ''"


def replace_triggers(on_fences: str, on_tripwires: str) -> None:
    schema = f'"{op.get_context().version_table_schema}"'
    # Jobs lock the tables in this order.
    op.execute(TRIGGER.format(schema=schema, table="processed_jobs", when=on_fences, function="check_fence"))
    op.execute(TRIGGER.format(schema=schema, table="tripwires", when=on_tripwires, function="check_tripwire"))


def upgrade() -> None:
    replace_triggers(f"WHEN (NOT NEW.closed AND {IN_A_JOB})", f"WHEN ({IN_A_JOB})")


def downgrade() -> None:
    replace_triggers("WHEN (NOT NEW.closed)", "")
