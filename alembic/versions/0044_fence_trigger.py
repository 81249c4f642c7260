"""Have the fence that `start_job` inserts queue the tripwire's trigger, and check a fence's state only on UPDATE.

Locks: processed_jobs ACCESS EXCLUSIVE and processed_jobs SHARE ROW EXCLUSIVE, for changes to the catalog only. They
wait for the jobs that are running.

Earlier releases work with it unchanged.
"""

from alembic import op

revision = "0044"
down_revision = "0043"
branch_labels = None
depends_on = None

ARGUMENTS = """
    _job_id text, _consumer text, _digest bytea, _result bytea, _remember float8, _wait text, _idle text,
    _handler_wait text
"""
# Returns the transaction's ID, or NULL if the fence exists. `closed = false` queues the trigger, and queries treat it
# like NULL. The count is raised first, in case the trigger fires at once.
START = """
CREATE OR REPLACE FUNCTION {schema}.start_job({arguments}) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    _ text;
BEGIN
    _ := set_config('lock_timeout', _wait, true);
    _ := set_config('idle_in_transaction_session_timeout', _idle, true);
    _ := set_config('client_connection_check_interval', '2000', true);
    _ := set_config('harness.open_jobs', '1', true);
    INSERT INTO {schema}.processed_jobs (job_id, consumer, state, digest, result, remember, closed)
    VALUES (_job_id, _consumer, 'done', _digest, _result, _remember, false) ON CONFLICT (job_id, consumer) DO NOTHING;
    IF NOT FOUND THEN
        _ := set_config('harness.open_jobs', '', true);
        RETURN NULL;
    END IF;
    _ := set_config('lock_timeout', _handler_wait, true);
    RETURN pg_current_xact_id();
END $$
"""
# Returns NULL if the job has a fence or a history. `claim_job` then decides, and for that a fence inserted here is left
# as waiting. Its trigger stays queued, and a count of 0 keeps `set_tripwire` from queuing another.
# As in `claim_job`, the planner settings and the ordered range keep a plan for empty tables fit for full ones.
START_ENQUEUED = """
CREATE OR REPLACE FUNCTION {schema}.start_enqueued_job({arguments}) RETURNS text
LANGUAGE plpgsql SET enable_seqscan = off SET enable_sort = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    _xid text := {schema}.start_job(_job_id, _consumer, _digest, _result, _remember, _wait, _idle, _handler_wait);
BEGIN
    IF _xid IS NULL THEN
        RETURN NULL;
    END IF;
    DELETE FROM {schema}.inbox WHERE ctid = (
        SELECT ctid FROM {schema}.inbox WHERE consumer = _consumer AND job_id BETWEEN _job_id AND _job_id
        ORDER BY job_id LIMIT 1
    ) AND generation = 0 AND attempts = 0 AND deliveries <= 1 AND letter_id IS NULL AND failures = '[]';
    IF FOUND THEN
        RETURN _xid;
    END IF;
    EXECUTE 'UPDATE {schema}.processed_jobs SET state = $3 WHERE job_id = $1 AND consumer = $2'
    USING _job_id, _consumer, 'waiting';
    PERFORM set_config('harness.open_jobs', '0', true);
    RETURN NULL;
END $$
"""
# The trigger runs a copy of `check_tripwire` that ignores older fences, such as those of a restore. It has the name of
# the trigger on `tripwires`, so that SET CONSTRAINTS applies to both.
TRIPWIRE = """
DO $copy$ BEGIN
    EXECUTE replace(
        replace(pg_get_functiondef('{schema}.check_tripwire'::regproc), '.check_tripwire()', '.check_fence()'),
        'IF current_setting(''transaction_read_only'')',
        'IF NEW.processed_at <> now() THEN RETURN NULL; ELSIF current_setting(''transaction_read_only'')'
    );
END $copy$;
CREATE CONSTRAINT TRIGGER tripwire AFTER INSERT ON {schema}.processed_jobs DEFERRABLE INITIALLY DEFERRED
FOR EACH ROW WHEN (NOT NEW.closed) EXECUTE FUNCTION {schema}.check_fence();
ALTER TABLE {schema}.processed_jobs ENABLE ALWAYS TRIGGER tripwire
"""
STATES = "('done', 'waiting', 'dead', 'claimed')"
# PostgreSQL parses a CHECK constraint again for each INSERT, which takes almost as long as the rest of it.
STATE = """
ALTER TABLE {schema}.processed_jobs DROP CONSTRAINT processed_jobs_state_check;
CREATE FUNCTION {schema}.reject_state() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    RAISE check_violation USING MESSAGE = quote_literal(NEW.state) || ' is not a state of a fence';
END $$;
CREATE TRIGGER reject_state BEFORE UPDATE OF state ON {schema}.processed_jobs
FOR EACH ROW WHEN (NEW.state NOT IN {states}) EXECUTE FUNCTION {schema}.reject_state()
"""


def upgrade() -> None:
    schema = f'"{op.get_context().version_table_schema}"'
    for statements in (STATE, TRIPWIRE, START, START_ENQUEUED):
        op.execute(statements.format(schema=schema, arguments=ARGUMENTS, states=STATES))


def downgrade() -> None:
    context = op.get_context()
    schema = f'"{context.version_table_schema}"'
    op.execute(
        f"ALTER TABLE {schema}.processed_jobs ADD CONSTRAINT processed_jobs_state_check CHECK (state IN {STATES})"
    )
    op.execute(f"DROP FUNCTION {schema}.check_fence, {schema}.reject_state CASCADE")
    assert context.script is not None
    for earlier, name in ("0040", "START"), ("0043", "FUNCTION"):
        function = getattr(context.script.get_revision(earlier).module, name)
        op.execute(function.replace("CREATE", "CREATE OR REPLACE").format(schema=schema))
