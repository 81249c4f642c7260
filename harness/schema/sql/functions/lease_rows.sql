-- Lease the due rows in these shares of a service's lanes, or of its outbox's, for the feed with this token. This is
-- `Dispatch.lease` with a cached plan. It changes nothing, and returns a NULL `turn`, if a row is ordered or the
-- service has a pause. It does not wait for the disk: a lost lease only makes a row due again.
CREATE OR REPLACE FUNCTION core.lease_rows(
    _service text, _shares json, _limit integer, _bytes bigint, _token bigint, _lease double precision,
    _longest double precision
)
RETURNS TABLE(
    read_id bigint, share integer, due timestamp with time zone, turn text, former_error text, leased core.inbox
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
    -- Upgrading a weaker lock later would deadlock with a migration that waits in between.
    LOCK TABLE core.inbox IN ROW EXCLUSIVE MODE;
    IF EXISTS (
        SELECT FROM core.pauses WHERE service = split_part(_service, '/', 1) AND (until IS NULL OR until > now())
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
            FROM core.inbox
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
        UPDATE core.inbox i SET
            leased_until = clock_timestamp()
                + least(_lease * power(2, least(dispatches, 30)), _longest) * interval '1 s',
            relay_error = NULL, lease_token = _token, dispatches = dispatches + 1,
            deliveries = deliveries + (dispatches = 0 AND strpos(_service, '/') = 0)::int
        WHERE id = ANY(ARRAY(SELECT id FROM judged WHERE turn = 'go' AND before < _bytes))
        RETURNING id, i AS whole
    )
    SELECT id, share, due, turn, relay_error, whole FROM judged LEFT JOIN updated USING (id);
END $$;
