"""Add `start_job` and `claim_run`, which take a new job's fence with cached query plans.

Locks: none on existing tables.

Earlier releases work with it unchanged.
"""

from alembic import op

revision = "0040"
down_revision = "0039"
branch_labels = None
depends_on = None

# Returns the transaction's ID, or NULL if the fence exists.
START = """
CREATE FUNCTION {schema}.start_job(
    _job_id text, _consumer text, _digest bytea, _result bytea, _remember float8, _wait text, _idle text,
    _handler_wait text
) RETURNS text LANGUAGE plpgsql AS $$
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
    _ := {schema}.set_tripwire();
    RETURN pg_current_xact_id();
END $$
"""
COLUMNS = (
    "id bigint, service text, task text, body bytea, content_type text, content_encoding text, headers bytea, "
    "properties bytea, queue text, digest bytea, ordering_key text, sequence bigint, tenant text, priority smallint, "
    "correlation_id text, attempts integer, deliveries integer, dispatches integer, failures jsonb, letter_id bigint, "
    "created_at timestamptz, available_at timestamptz"
)
# `harness.store.runs` describes it.
# As in `claim_job`, the planner settings and the ordered range keep a plan for empty tables fit for full ones.
CLAIM = """
CREATE FUNCTION {schema}.claim_run(
    _service text, _consumer text, _task text, _job_id text, _tenant text, _worker text, _run bigint, _lease float8,
    _margin float8, _generation bigint, _digest bytea, _fence_wait text, _remember float8
) RETURNS TABLE ({columns})
LANGUAGE plpgsql SET enable_seqscan = off SET enable_sort = off SET plan_cache_mode = force_generic_plan AS $$
#variable_conflict use_column
DECLARE
    _ text;
    _expiry timestamptz;
BEGIN
    _ := set_config('lock_timeout', _fence_wait, true);
    _ := set_config('client_connection_check_interval', '2000', true);
    INSERT INTO {schema}.processed_jobs (job_id, consumer, state, digest, remember)
    VALUES (_job_id, _consumer, 'claimed', _digest, _remember) ON CONFLICT (job_id, consumer) DO NOTHING;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    SELECT {names} INTO {names} FROM {schema}.inbox WHERE generation = _generation AND id = (
        SELECT id FROM {schema}.inbox WHERE consumer = _consumer AND job_id BETWEEN _job_id AND _job_id
        ORDER BY job_id LIMIT 1
    ) FOR UPDATE;
    IF NOT FOUND THEN
        EXECUTE 'DELETE FROM {schema}.processed_jobs WHERE job_id = $1 AND consumer = $2' USING _job_id, _consumer;
        RETURN;
    END IF;
    _expiry := clock_timestamp() + _lease * interval '1 s';
    UPDATE {schema}.inbox SET generation = _run, dispatches = 0, relay_error = NULL,
        available_at = _expiry + _margin * interval '1 s', leased_until = _expiry + _margin * interval '1 s'
    WHERE id = claim_run.id;
    INSERT INTO {schema}.holders
        (generation, name, service, consumer, job_id, task, tenant, worker, capacity, expires_at)
    VALUES (_run, 'run', _service, _consumer, _job_id, _task, _tenant, _worker, 1, _expiry) ON CONFLICT DO NOTHING;
    RETURN NEXT;
END $$
"""


def upgrade() -> None:
    schema = f'"{op.get_context().version_table_schema}"'
    names = ", ".join(column.split()[0] for column in COLUMNS.split(", "))
    for function in (START, CLAIM):
        op.execute(function.format(schema=schema, columns=COLUMNS, names=names))


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    op.execute(f'DROP FUNCTION "{schema}".start_job, "{schema}".claim_run')
