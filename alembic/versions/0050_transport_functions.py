"""Add the functions with which `harness://` searches, leases, acknowledges and sends, so that their plans are cached.

Locks: none on existing tables.

Earlier releases work with it unchanged.
"""

from alembic import op

revision = "0050"
down_revision = "0049"
branch_labels = None
depends_on = None

SEARCH_LANES = """
CREATE FUNCTION {schema}.search_lanes(_services text[], _starts timestamp with time zone[], _horizon interval)
RETURNS TABLE(
    priority integer[], consumer text[], queue integer[], tenant text[], due timestamp with time zone[],
    truncated boolean, now timestamp with time zone, cost bigint, next_due double precision
)
LANGUAGE plpgsql
SET enable_seqscan TO 'off'
SET enable_bitmapscan TO 'off'
SET enable_sort TO 'off'
SET enable_incremental_sort TO 'off'
SET jit TO 'off'
SET plan_cache_mode TO 'force_generic_plan'
AS $$
#variable_conflict use_column
DECLARE
    _by_time oid := to_regclass('{schema}.inbox_due_idx');
    _inbox oid := to_regclass('{schema}.inbox');
    _service text;
    _start timestamptz;
    _most bigint;
BEGIN
    now := now();
    FOR _number IN 1 .. cardinality(_services) LOOP
        _service := _services[_number];
        _start := _starts[_number];
        _most := 1000;
        IF _start IS NULL THEN
            _most := greatest(_most, pg_relation_size(to_regclass('{schema}.inbox_routes_idx')) / 8192);
        END IF;
        cost := -10 * pg_stat_get_xact_blocks_fetched(_inbox)
            - coalesce(pg_stat_get_xact_tuples_returned(_by_time) + 10 * pg_stat_get_xact_blocks_fetched(_by_time), 0);
        SELECT array_agg(class ORDER BY since), array_agg(consumer ORDER BY since), array_agg(hash ORDER BY since),
            array_agg(tenant ORDER BY since), array_agg(since ORDER BY since), sum(size) >= _most
        INTO priority, consumer, queue, tenant, due, truncated
        FROM (
            SELECT least(greatest(priority, 0), 9) AS class, hashtext(queue) AS hash, coalesce(tenant, '') AS tenant,
                CASE WHEN strpos(_service, '/') > 0 THEN '' ELSE consumer END AS consumer, min(since) AS since,
                count(*) AS size
            FROM ((
                SELECT priority, consumer, queue, tenant, coalesce(leased_until, available_at) AS since
                FROM {schema}.inbox
                WHERE _start IS NULL AND service = _service AND coalesce(leased_until, available_at) <= now()
                ORDER BY coalesce(leased_until, available_at) LIMIT _most
            ) UNION ALL (
                SELECT priority, consumer, queue, tenant, coalesce(leased_until, available_at) FROM {schema}.inbox
                WHERE _start IS NOT NULL AND service = _service
                AND coalesce(leased_until, available_at) BETWEEN _start AND now()
                ORDER BY coalesce(leased_until, available_at) DESC LIMIT _most
            )) few GROUP BY 1, 2, 3, 4
        ) lanes;
        cost := cost + 10 * pg_stat_get_xact_blocks_fetched(_inbox)
            + coalesce(pg_stat_get_xact_tuples_returned(_by_time) + 10 * pg_stat_get_xact_blocks_fetched(_by_time), 0);
        SELECT extract(epoch FROM coalesce(leased_until, available_at) - now()) INTO next_due FROM {schema}.inbox
        WHERE service = _service AND coalesce(leased_until, available_at) > now()
        AND coalesce(leased_until, available_at) < now() + _horizon
        ORDER BY coalesce(leased_until, available_at) LIMIT 1;
        RETURN NEXT;
    END LOOP;
END $$
"""
LEASE_ROWS = """
CREATE FUNCTION {schema}.lease_rows(
    _service text, _shares json, _limit integer, _bytes bigint, _token bigint, _lease double precision,
    _longest double precision
)
RETURNS TABLE(
    read_id bigint, share integer, due timestamp with time zone, turn text, former_error text, leased {schema}.inbox
)
LANGUAGE plpgsql
SET enable_seqscan TO 'off'
SET enable_bitmapscan TO 'off'
SET enable_sort TO 'off'
SET enable_incremental_sort TO 'off'
SET jit TO 'off'
SET plan_cache_mode TO 'force_generic_plan'
AS $$
#variable_conflict use_column
DECLARE
    _ text;
BEGIN
    LOCK TABLE {schema}.inbox IN ROW EXCLUSIVE MODE;
    IF EXISTS (
        SELECT FROM {schema}.pauses WHERE service = split_part(_service, '/', 1) AND (until IS NULL OR until > now())
    ) THEN
        RETURN NEXT;
        RETURN;
    END IF;
    _ := set_config('synchronous_commit', 'off', true);
    RETURN QUERY WITH locked AS MATERIALIZED (
        SELECT share, lane.* FROM json_to_recordset(_shares) AS s(
            share int, of_priority int, of_consumer text, of_queue int, of_tenant text, start timestamptz,
            start_id bigint, most int
        ) CROSS JOIN LATERAL (
            SELECT id, sequence, relay_error, octet_length(body) AS size, coalesce(leased_until, available_at) AS due
            FROM {schema}.inbox
            WHERE service = _service AND least(greatest(priority, 0), 9) = of_priority
            AND (CASE WHEN strpos(service, '/') > 0 THEN '' ELSE consumer END) = of_consumer
            AND hashtext(queue) = of_queue AND coalesce(tenant, '') = of_tenant
            AND coalesce(tenant, '') BETWEEN of_tenant AND of_tenant
            AND (coalesce(leased_until, available_at), (id + 0)) >= (start, start_id)
            AND coalesce(leased_until, available_at) <= now()
            ORDER BY coalesce(leased_until, available_at), (id + 0) LIMIT most FOR UPDATE SKIP LOCKED
        ) lane LIMIT _limit
    ), judged AS MATERIALIZED (
        SELECT *, CASE WHEN count(sequence) OVER () = 0 THEN 'go' END AS turn,
            sum(size) OVER (ROWS UNBOUNDED PRECEDING) - size AS before
        FROM locked
    ), updated AS (
        UPDATE {schema}.inbox i SET
            leased_until = clock_timestamp()
                + least(_lease * power(2, least(dispatches, 30)), _longest) * interval '1 s',
            relay_error = NULL, lease_token = _token, dispatches = dispatches + 1,
            deliveries = deliveries + (dispatches = 0 AND strpos(_service, '/') = 0)::int
        WHERE id = ANY(ARRAY(SELECT id FROM judged WHERE turn = 'go' AND before < _bytes))
        RETURNING id, i AS whole
    )
    SELECT id, share, due, turn, relay_error, whole FROM judged LEFT JOIN updated USING (id);
END $$
"""
DELETE_MESSAGES = """
CREATE FUNCTION {schema}.delete_messages(
    _token bigint, _ids bigint[], _job_ids text[], _idle interval, OUT ids bigint[], OUT job_ids text[],
    OUT transaction_id bigint, OUT server_started double precision, OUT began double precision
)
RETURNS record
LANGUAGE plpgsql
SET enable_seqscan TO 'off'
SET enable_bitmapscan TO 'off'
SET jit TO 'off'
SET plan_cache_mode TO 'force_generic_plan'
AS $$
DECLARE
    _ text;
BEGIN
    IF _idle IS NULL THEN
        _ := set_config('synchronous_commit', 'off', true);
    ELSIF current_setting('idle_in_transaction_session_timeout')::interval NOT BETWEEN '1ms' AND _idle THEN
        _ := set_config('idle_in_transaction_session_timeout', ceil(1000 * extract(epoch FROM _idle))::text, true);
    END IF;
    WITH deleted AS (
        DELETE FROM {schema}.inbox WHERE id = ANY(_ids) AND (
            lease_token = _token AND leased_until IS NOT NULL AND relay_error IS NULL AND dispatches > 0
            AND (id, job_id) IN (SELECT * FROM unnest(_ids, _job_ids))
        ) IS TRUE RETURNING id, job_id
    ) SELECT array_agg(id), array_agg(job_id) INTO ids, job_ids FROM deleted;
    transaction_id := pg_current_xact_id_if_assigned()::text;
    server_started := extract(epoch FROM pg_postmaster_start_time());
    began := extract(epoch FROM now());
END $$
"""
SEND_ROWS = """
CREATE FUNCTION {schema}.send_rows(_rows json, _idle interval)
RETURNS text[]
LANGUAGE plpgsql
SET enable_seqscan TO 'off'
SET enable_bitmapscan TO 'off'
SET enable_sort TO 'off'
SET jit TO 'off'
SET plan_cache_mode TO 'force_generic_plan'
AS $$
DECLARE
    _ text;
    _new text[];
BEGIN
    IF _idle IS NOT NULL
        AND current_setting('idle_in_transaction_session_timeout')::interval NOT BETWEEN '1ms' AND _idle THEN
        _ := set_config('idle_in_transaction_session_timeout', ceil(1000 * extract(epoch FROM _idle))::text, true);
    END IF;
    WITH added AS (
        INSERT INTO {schema}.inbox (
            service, consumer, task, job_id, body, content_type, content_encoding, headers, properties, queue, digest,
            tenant, priority, correlation_id, available_at, expires_at
        )
        SELECT service, consumer, task, job_id, decode(body, 'base64'), content_type, content_encoding,
            convert_to(headers, 'UTF8'), convert_to(properties, 'UTF8'), queue, decode(digest, 'base64'), tenant,
            priority, correlation_id,
            coalesce(eta, CASE WHEN delay > 0 THEN clock_timestamp() + delay * interval '1 s' END, now()), expires
        FROM json_to_recordset(_rows) AS n(
            service text, consumer text, task text, job_id text, body text, content_type text, content_encoding text,
            headers text, properties text, queue text, digest text, tenant text, priority smallint,
            correlation_id text, delay double precision, eta timestamptz, expires timestamptz
        )
        WHERE strpos(service, '/') > 0 OR (
            SELECT true FROM {schema}.inbox i WHERE i.consumer = n.consumer AND i.job_id BETWEEN n.job_id AND n.job_id
            ORDER BY i.job_id LIMIT 1
        ) IS NULL AND (
            SELECT f.state IN ('done', 'dead') FROM {schema}.processed_jobs f
            WHERE f.job_id = n.job_id AND f.consumer = n.consumer
        ) IS NOT TRUE
        ON CONFLICT (consumer, job_id) DO NOTHING RETURNING service, consumer, job_id
    ) SELECT array_agg(ARRAY[job_id, consumer]) INTO _new FROM added WHERE strpos(service, '/') = 0;
    RETURN _new;
END $$
"""


def upgrade() -> None:
    schema = f'"{op.get_context().version_table_schema}"'
    for function in (SEARCH_LANES, LEASE_ROWS, DELETE_MESSAGES, SEND_ROWS):
        op.execute(function.format(schema=schema))


def downgrade() -> None:
    schema = f'"{op.get_context().version_table_schema}"'
    for name in ("search_lanes", "lease_rows", "delete_messages", "send_rows"):
        op.execute(f"DROP FUNCTION {schema}.{name}")
