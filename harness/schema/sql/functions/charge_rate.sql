-- Charge one start to a rate limit that has room and no waiters. Returns false if `take_limits` must decide.
CREATE OR REPLACE FUNCTION core.charge_rate(
    _service text, _name text, _spacing double precision, _debt double precision, _since timestamp with time zone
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
    _ text := pg_advisory_xact_lock(hashtextextended(_service || '/limit:' || _name, 0));
    _now timestamptz := clock_timestamp();
BEGIN
    UPDATE core.limit_keys SET charged_at = _now, paid_at = greatest(paid_at, _now) + _spacing * interval '1 s',
        arrived_at = coalesce(_since, now())
    WHERE ctid = (SELECT ctid FROM core.limit_keys WHERE service = _service AND name BETWEEN _name AND _name
        ORDER BY name DESC LIMIT 1) AND spacing = _spacing AND paid_at <= _now + _debt * interval '1 s'
        AND (greatest(held_until, promised_until, reserved_until) > now()) IS NOT TRUE
        AND NOT EXISTS (SELECT FROM core.limit_overrides WHERE service = _service AND name = _name);
    RETURN FOUND AND set_config('synchronous_commit', 'off', true) IS NOT NULL;
END $$;
