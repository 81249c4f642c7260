"""Add leases, an index of the jobs that wait for one, and the fences of `once()`.

Locks: inbox SHARE if it is small and idle. Otherwise none: the index is built concurrently.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa

from alembic import op
from harness.schema.index_builds import create_index

revision = "0030"
down_revision = "0029"
branch_labels = None
depends_on = None

WAITERS = "(service, relay_error, created_at) WHERE starts_with(relay_error, 'waits for: ')"

# Returns the capacity of each released or asked name that has waiters. A release that a crash undoes expires instead.
RELEASE = """
CREATE FUNCTION {schema}.release_leases(_service text, _run bigint, _only text, _asked jsonb) RETURNS jsonb
LANGUAGE plpgsql SET enable_seqscan = off SET enable_sort = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    _ text := set_config('synchronous_commit', 'off', true);
    _name text;
    _capacity integer;
BEGIN
    FOR _name, _capacity IN
        DELETE FROM {schema}.holders WHERE generation = _run AND name = coalesce(_only, name) RETURNING name, capacity
    LOOP
        _asked := jsonb_build_object(_name, _capacity) || _asked;
    END LOOP;
    FOR _name IN SELECT jsonb_object_keys(_asked) LOOP
        PERFORM FROM {schema}.inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ')
            AND relay_error = 'waits for: ' || _name AND available_at <= now() ORDER BY created_at LIMIT 1;
        IF NOT FOUND THEN
            _asked := _asked - _name;
        END IF;
    END LOOP;
    RETURN nullif(_asked, '{{}}');
END $$
"""

# `harness.store.runs` describes these two. Without `_fence_wait`, the caller has claimed the fence itself.
START = """
CREATE FUNCTION {schema}.start_run(
    _service text, _consumer text, _task text, _job_id text, _digest bytea, _ordering_key text, _sequence bigint,
    _tenant text, _priority integer, _correlation_id text, _body bytea, _content_type text, _content_encoding text,
    _headers bytea, _properties bytea, _queue text, _run bigint, _worker text, _lease float8, _margin float8,
    _fence_wait text, _remember float8
) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    _ text;
    _expiry timestamptz;
BEGIN
    IF _fence_wait IS NOT NULL THEN
        _ := set_config('lock_timeout', _fence_wait, true);
        _ := set_config('client_connection_check_interval', '2000', true);
        INSERT INTO {schema}.processed_jobs (job_id, consumer, state, digest, remember)
        VALUES (_job_id, _consumer, 'claimed', _digest, _remember) ON CONFLICT (job_id, consumer) DO NOTHING;
        IF NOT FOUND THEN
            RETURN false;
        END IF;
    END IF;
    _expiry := clock_timestamp() + _lease * interval '1 s';
    INSERT INTO {schema}.inbox (
        service, consumer, task, job_id, digest, ordering_key, sequence, tenant, priority, correlation_id, body,
        content_type, content_encoding, headers, properties, queue, generation, deliveries, available_at, leased_until
    ) VALUES (
        _service, _consumer, _task, _job_id, _digest, _ordering_key, _sequence, _tenant, _priority, _correlation_id,
        _body, _content_type, _content_encoding, _headers, _properties, _queue, _run, 1,
        _expiry + _margin * interval '1 s', _expiry + _margin * interval '1 s'
    ) ON CONFLICT (consumer, job_id) DO NOTHING;
    IF NOT FOUND THEN
        IF _fence_wait IS NOT NULL THEN
            EXECUTE 'DELETE FROM {schema}.processed_jobs WHERE job_id = $1 AND consumer = $2' USING _job_id, _consumer;
        END IF;
        RETURN false;
    END IF;
    INSERT INTO {schema}.holders
        (generation, name, service, consumer, job_id, task, tenant, worker, capacity, expires_at)
    VALUES (_run, 'run', _service, _consumer, _job_id, _task, _tenant, _worker, 1, _expiry);
    RETURN true;
END $$
"""
# As in `claim_job`, the planner settings and the ordered range keep a plan for empty tables fit for full ones.
FINISH = """
CREATE FUNCTION {schema}.finish_run(
    _job_id text, _consumer text, _run bigint, _result bytea, _keeps_row boolean, _skips_replay boolean
) RETURNS TABLE (_letter_id bigint, _released jsonb)
LANGUAGE plpgsql SET enable_seqscan = off SET enable_sort = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    _row bigint;
BEGIN
    PERFORM FROM {schema}.processed_jobs WHERE job_id = _job_id AND consumer = _consumer AND state = 'claimed'
    FOR NO KEY UPDATE;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    SELECT id, letter_id INTO _row, _letter_id FROM {schema}.inbox WHERE generation = _run AND id = (
        SELECT id FROM {schema}.inbox WHERE consumer = _consumer AND job_id BETWEEN _job_id AND _job_id
        ORDER BY job_id LIMIT 1
    ) FOR UPDATE;
    IF NOT FOUND OR (_skips_replay AND _letter_id IS NOT NULL) THEN
        RETURN;
    END IF;
    UPDATE {schema}.processed_jobs SET state = 'done', processed_at = now(), result = _result
    WHERE job_id = _job_id AND consumer = _consumer;
    IF NOT _keeps_row THEN
        DELETE FROM {schema}.inbox WHERE id = _row;
    END IF;
    WITH released AS (DELETE FROM {schema}.holders WHERE generation = _run RETURNING name, capacity)
    SELECT jsonb_object_agg(name, capacity) INTO _released FROM released WHERE name <> 'run';
    RETURN NEXT;
END $$
"""


def upgrade() -> None:
    create_index("inbox_waiters_idx", "inbox", WAITERS)
    schema = op.get_context().version_table_schema
    now = sa.text("now()")
    op.create_table(
        "holders",
        sa.Column("generation", sa.BigInteger),
        sa.Column("name", sa.Text),
        *(sa.Column(name, sa.Text, nullable=False) for name in ("service", "consumer", "job_id", "task", "worker")),
        sa.Column("tenant", sa.Text),
        sa.Column("capacity", sa.Integer, nullable=False),
        sa.Column("acquired_at", sa.DateTime(timezone=True), nullable=False, server_default=now),
        sa.Column("expires_at", sa.DateTime(timezone=True), nullable=False),
        sa.Column("arrived_at", sa.DateTime(timezone=True)),
        sa.PrimaryKeyConstraint("generation", "name", name="holders_pkey"),
        schema=schema,
    )
    op.create_index("holders_name_idx", "holders", ["service", "name"], schema=schema)
    op.create_index("holders_job_idx", "holders", ["job_id"], schema=schema)
    op.create_index("holders_expiry_idx", "holders", ["service", "expires_at"], schema=schema)
    # The table is nearly empty, and truncating it would lock out the workers.
    op.execute(f'ALTER TABLE "{schema}".holders SET (vacuum_truncate = false)')
    op.create_table(
        "once_fences",
        *(sa.Column(name, sa.Text) for name in ("service", "job_id", "consumer", "name")),
        sa.Column("run", sa.BigInteger, nullable=False),
        sa.Column("created_at", sa.DateTime(timezone=True), nullable=False, server_default=now),
        sa.PrimaryKeyConstraint("service", "job_id", "consumer", "name", name="once_fences_pkey"),
        schema=schema,
    )
    for function in (RELEASE, START, FINISH):
        op.execute(function.format(schema=f'"{schema}"'))


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    for function in ("release_leases", "start_run", "finish_run"):
        op.execute(f'DROP FUNCTION "{schema}".{function}')
    op.drop_index("inbox_waiters_idx", schema=schema)
    for table in ("once_fences", "holders"):
        op.drop_table(table, schema=schema)
