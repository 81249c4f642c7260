-- For each service or outbox, find the lanes with rows that became due since its start, or with any due row if that is
-- NULL. This is `LaneIndex.search` with cached plans. `cost` counts the index entries read, and ten for each page.
CREATE OR REPLACE FUNCTION core.search_lanes(_services text[], _starts timestamp with time zone[], _horizon interval)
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
    _by_time oid := to_regclass('core.inbox_due_idx');
    _inbox oid := to_regclass('core.inbox');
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
            _most := greatest(_most, pg_relation_size(to_regclass('core.inbox_routes_idx')) / 8192);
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
                FROM core.inbox
                WHERE _start IS NULL AND service = _service AND coalesce(leased_until, available_at) <= now()
                ORDER BY coalesce(leased_until, available_at) LIMIT _most
            ) UNION ALL (
                SELECT priority, consumer, queue, tenant, coalesce(leased_until, available_at) FROM core.inbox
                WHERE _start IS NOT NULL AND service = _service
                AND coalesce(leased_until, available_at) BETWEEN _start AND now()
                ORDER BY coalesce(leased_until, available_at) DESC LIMIT _most
            )) few GROUP BY 1, 2, 3, 4
        ) lanes;
        cost := cost + 10 * pg_stat_get_xact_blocks_fetched(_inbox)
            + coalesce(pg_stat_get_xact_tuples_returned(_by_time) + 10 * pg_stat_get_xact_blocks_fetched(_by_time), 0);
        SELECT extract(epoch FROM coalesce(leased_until, available_at) - now()) INTO next_due FROM core.inbox
        WHERE service = _service AND coalesce(leased_until, available_at) > now()
        AND coalesce(leased_until, available_at) < now() + _horizon
        ORDER BY coalesce(leased_until, available_at) LIMIT 1;
        RETURN NEXT;
    END LOOP;
END $$;
