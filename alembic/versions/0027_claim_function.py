"""Add `claim_job`, which takes a relayed job's fence and inbox row with cached query plans.

Locks: none on existing tables.

Earlier releases work with it unchanged.
"""

from alembic import op

revision = "0027"
down_revision = "0026"
branch_labels = None
depends_on = None

COLUMNS = (
    "id bigint, service text, task text, body bytea, content_type text, content_encoding text, headers bytea, "
    "properties bytea, queue text, digest bytea, ordering_key text, sequence bigint, tenant text, priority smallint, "
    "correlation_id text, attempts integer, deliveries integer, dispatches integer, failures jsonb, letter_id bigint, "
    "created_at timestamptz, available_at timestamptz"
)
# A plan made while the inbox is empty must also suit a backlog. The planner settings and the ordered range, where an
# equality would do, leave it only the unique index.
FUNCTION = """
CREATE FUNCTION {schema}.claim_job(
    _job_id text, _consumer text, _generation bigint, _digest bytea, _result bytea, _remember double precision,
    _wait text, _idle text, _handler_wait text
) RETURNS TABLE (result bytea, {columns})
LANGUAGE plpgsql SET enable_seqscan = off SET enable_sort = off SET plan_cache_mode = force_generic_plan AS $$
#variable_conflict use_column
DECLARE
    _ text;
BEGIN
    _ := set_config('lock_timeout', _wait, true);
    _ := set_config('idle_in_transaction_session_timeout', _idle, true);
    _ := set_config('client_connection_check_interval', '2000', true);
    INSERT INTO {schema}.processed_jobs AS fence (job_id, consumer, state, digest, result, remember)
    VALUES (_job_id, _consumer, 'done', _digest, _result, _remember)
    ON CONFLICT (job_id, consumer) DO UPDATE
    SET state = 'done', processed_at = now(), digest = coalesce(fence.digest, _digest),
        remember = coalesce(nullif(_remember, 0), fence.remember)
    WHERE fence.state = 'waiting'
    RETURNING fence.result INTO result;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    _ := set_config('lock_timeout', _handler_wait, true);
    DELETE FROM {schema}.inbox WHERE generation = _generation AND id = (
        SELECT id FROM {schema}.inbox WHERE consumer = _consumer AND job_id BETWEEN _job_id AND _job_id
        ORDER BY job_id LIMIT 1
    ) RETURNING {names} INTO {names};
    RETURN NEXT;
END $$
"""


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    names = ", ".join(column.split()[0] for column in COLUMNS.split(", "))
    op.execute(FUNCTION.format(schema=f'"{schema}"', columns=COLUMNS, names=names))


def downgrade() -> None:
    op.execute(f'DROP FUNCTION "{op.get_context().version_table_schema}".claim_job')
