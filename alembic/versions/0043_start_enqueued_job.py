"""Add `start_enqueued_job`, which takes a new job's fence and deletes its inbox row without reading it.

Locks: none on existing tables.

Earlier releases work with it unchanged.
"""

from alembic import op

revision = "0043"
down_revision = "0042"
branch_labels = None
depends_on = None

# Returns the transaction's ID, or NULL if the job has a fence or a history. `claim_job` then decides, and for that a
# fence inserted here is left as waiting.
# As in `claim_job`, the planner settings and the ordered range keep a plan for empty tables fit for full ones.
FUNCTION = """
CREATE FUNCTION {schema}.start_enqueued_job(
    _job_id text, _consumer text, _digest bytea, _result bytea, _remember float8, _wait text, _idle text,
    _handler_wait text
) RETURNS text
LANGUAGE plpgsql SET enable_seqscan = off SET enable_sort = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    _ text;
BEGIN
    _ := set_config('lock_timeout', _wait, true);
    _ := set_config('idle_in_transaction_session_timeout', _idle, true);
    _ := set_config('client_connection_check_interval', '2000', true);
    INSERT INTO {schema}.processed_jobs (job_id, consumer, state, digest, result, remember)
    VALUES (_job_id, _consumer, 'done', _digest, _result, _remember) ON CONFLICT (job_id, consumer) DO NOTHING;
    IF NOT FOUND THEN
        RETURN NULL;
    END IF;
    _ := set_config('lock_timeout', _handler_wait, true);
    DELETE FROM {schema}.inbox WHERE ctid = (
        SELECT ctid FROM {schema}.inbox WHERE consumer = _consumer AND job_id BETWEEN _job_id AND _job_id
        ORDER BY job_id LIMIT 1
    ) AND generation = 0 AND attempts = 0 AND deliveries <= 1 AND letter_id IS NULL AND failures = '[]';
    IF NOT FOUND THEN
        EXECUTE 'UPDATE {schema}.processed_jobs SET state = $3 WHERE job_id = $1 AND consumer = $2'
        USING _job_id, _consumer, 'waiting';
        RETURN NULL;
    END IF;
    _ := {schema}.set_tripwire();
    RETURN pg_current_xact_id();
END $$
"""


def upgrade() -> None:
    op.execute(FUNCTION.format(schema=f'"{op.get_context().version_table_schema}"'))


def downgrade() -> None:
    op.execute(f'DROP FUNCTION "{op.get_context().version_table_schema}".start_enqueued_job')
