"""Add the function with which `harness://` acknowledges tracked tasks, so that PostgreSQL caches its plans.

Locks: none on existing tables.

Earlier releases work with it unchanged.
"""

from alembic import op

revision = "0052"
down_revision = "0051"
branch_labels = None
depends_on = None

START_MESSAGES = """
CREATE FUNCTION {schema}.start_messages(
    _token bigint, _ids bigint[], _job_ids text[], _idle interval, _copies json, _timeout double precision,
    _finished text[], OUT finished text[], OUT ids bigint[], OUT job_ids text[], OUT transaction_id bigint,
    OUT server_started double precision, OUT began double precision
)
RETURNS record
LANGUAGE plpgsql
SET enable_seqscan TO 'off'
SET enable_bitmapscan TO 'off'
SET jit TO 'off'
SET plan_cache_mode TO 'force_generic_plan'
AS $$
BEGIN
    LOCK {schema}.tracked_runs IN ROW EXCLUSIVE MODE NOWAIT;
    -- IS TRUE keeps the planner to the primary key, whatever the statistics say about rows in flight.
    INSERT INTO {schema}.tracked_runs (
        id, service, worker, task, job_id, attempt, letter_id, leased_until,
        queue, body, headers, properties, content_type, content_encoding
    )
    SELECT id, service, worker, task, job_id, attempt, letter_id, now() + make_interval(secs => _timeout),
        queue, body, headers, properties, content_type, content_encoding
    FROM json_to_recordset(_copies) copies (
        row_id bigint, row_job_id text,
        id text, service text, worker text, task text, job_id text, attempt int, letter_id bigint
    ), LATERAL (
        SELECT queue, body, headers, properties, content_type, content_encoding FROM {schema}.inbox
        WHERE id = row_id AND (
            job_id = row_job_id AND lease_token = _token AND leased_until IS NOT NULL AND relay_error IS NULL
        ) IS TRUE FOR UPDATE
    ) message
    ON CONFLICT DO NOTHING;
    WITH deleted AS (
        DELETE FROM {schema}.tracked_runs
        WHERE id = ANY(ARRAY(SELECT id FROM {schema}.tracked_runs WHERE id = ANY(_finished) FOR UPDATE SKIP LOCKED))
        RETURNING id
    ) SELECT ARRAY(SELECT id FROM deleted) INTO finished;
    SELECT * INTO ids, job_ids, transaction_id, server_started, began
    FROM {schema}.delete_messages(_token, _ids, _job_ids, _idle);
END $$
"""


def upgrade() -> None:
    op.execute(START_MESSAGES.format(schema=f'"{op.get_context().version_table_schema}"'))


def downgrade() -> None:
    op.execute(f'DROP FUNCTION "{op.get_context().version_table_schema}".start_messages')
