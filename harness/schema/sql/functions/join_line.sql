-- Put a job into the line of those that wait for a limit.
CREATE OR REPLACE FUNCTION core.join_line(_service text, _name text, _order integer, _since timestamp with time zone)
RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan TO 'off'
SET enable_bitmapscan TO 'off'
SET enable_sort TO 'off'
SET jit TO 'off'
SET plan_cache_mode TO 'force_generic_plan'
AS $$
DECLARE
    _key core.limit_keys;
BEGIN
    SELECT * INTO _key FROM core.limit_keys WHERE service = _service AND name BETWEEN _name AND _name
        ORDER BY name DESC LIMIT 1;
    IF _key.priority_order IS DISTINCT FROM _order THEN
        UPDATE core.limit_keys SET priority_order = _order, waiters_from = NULL WHERE ctid = (SELECT ctid
            FROM core.limit_keys WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1);
        IF NOT FOUND THEN
            INSERT INTO core.limit_keys (service, name, priority_order, waiters_from)
            VALUES (_service, _name, _order, NULL) ON CONFLICT (service, name) DO UPDATE SET priority_order = _order,
                waiters_from = NULL;
        END IF;
    ELSIF _since < ANY(_key.waiters_from) THEN
        UPDATE core.limit_keys SET waiters_from = ARRAY(SELECT least(t, _since) FROM unnest(_key.waiters_from) t)
            WHERE ctid = (SELECT ctid FROM core.limit_keys WHERE service = _service AND name BETWEEN _name AND _name
            ORDER BY name DESC LIMIT 1);
        IF NOT FOUND THEN
            INSERT INTO core.limit_keys (service, name, waiters_from)
            VALUES (_service, _name, ARRAY(SELECT least(t, _since)
                FROM unnest(_key.waiters_from) t)) ON CONFLICT (service,
                name) DO UPDATE SET waiters_from = ARRAY(SELECT least(t, _since) FROM unnest(_key.waiters_from) t);
        END IF;
    END IF;
    RETURN true;
END $$;
