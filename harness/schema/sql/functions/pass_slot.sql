-- Hand a finished run's slot to the next run. Returns false if `take_limits` must decide.
--
-- One statement replaces the slot's row, so a concurrent admission counts it exactly once and the key's lock is not
-- needed. take_limits.sql explains the bookmarks and query idioms.
CREATE OR REPLACE FUNCTION core.pass_slot(
    _name text, _slots integer, _previous bigint, _run bigint, _job_id text, _tenant text, _lease double precision,
    _since timestamp with time zone
)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan TO 'off'
SET enable_bitmapscan TO 'off'
SET enable_sort TO 'off'
SET jit TO 'off'
SET plan_cache_mode TO 'force_generic_plan'
AS $$
DECLARE
    _line text := 'limit:' || _name;
    _service text := (SELECT service FROM core.holders WHERE generation = _previous LIMIT 1);
    _key core.limit_keys;
BEGIN
    -- Keep `take_limits` from moving the bookmark past the new holder. The call returns NULL if the previous run has
    -- no lease left, because `_service` is NULL then.
    IF pg_try_advisory_xact_lock_shared(hashtextextended(_service || '/bookmark:' || _name, 0)) IS NOT TRUE THEN
        RETURN false;
    END IF;
    SELECT * INTO _key FROM core.limit_keys
    WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1;

    UPDATE core.holders
    SET generation = _run, job_id = _job_id, tenant = _tenant, capacity = _slots,
        acquired_at = greatest(now(), _key.holders_from),
        expires_at = clock_timestamp() + _lease * interval '1 s',
        arrived_at = coalesce(_since, now())
    WHERE generation = _previous AND substr(name, 7) = _name
        -- No woken job is on its way, and the key has no hold, promised start or reservation.
        AND _key.woken IS NULL
        AND (greatest(_key.held_until, _key.promised_until, _key.reserved_until) > now()) IS NOT TRUE
        -- The key has no more holders than slots, as it could after the limit was lowered.
        AND (
            SELECT count(*) FROM (
                (
                    SELECT generation, arrived_at FROM core.holders
                    WHERE service = _service AND name = 'limit:' || _name
                        AND acquired_at >= coalesce(_key.holders_from, '-infinity')
                    ORDER BY acquired_at
                )
                UNION ALL
                SELECT h.* FROM unnest(_key.older_holders) run, LATERAL (
                    SELECT generation, arrived_at FROM core.holders
                    WHERE generation = run AND substr(name, 1) = 'limit:' || _name
                        AND (acquired_at < _key.holders_from) IS TRUE
                    OFFSET 0
                ) h
            ) holder
        ) <= _slots
        -- No job waits for a slot.
        AND NOT ((
            SELECT true FROM core.inbox
            WHERE service = _service AND starts_with(relay_error, 'waits for: ')
                AND relay_error = 'waits for: ' || _line
                AND created_at >= coalesce((SELECT min(t) FROM unnest(_key.waiters_from) t), '-infinity')
            ORDER BY created_at LIMIT 1
        ) IS NOT NULL)
        -- No operator has overridden the limit.
        AND (SELECT true FROM core.limit_overrides WHERE service = _service AND name = _name) IS NULL;

    -- After a handover, commit without waiting for the disk. If a crash undoes it, the previous run's row still
    -- occupies the slot. `IS NOT NULL` only turns the call into a condition that is always true.
    RETURN FOUND AND set_config('synchronous_commit', 'off', true) IS NOT NULL;
END $$;
