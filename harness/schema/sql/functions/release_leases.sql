-- Release a run's leases, or only the one named `_only`, and tell the caller which lines to wake.
--
-- `_asked` maps the names that the run asked for to their capacities. The result has the same form. It contains each
-- released or asked name that has waiters, and is NULL if none has. take_limits.sql explains the query idioms.
CREATE OR REPLACE FUNCTION core.release_leases(_service text, _run bigint, _only text, _asked jsonb)
RETURNS jsonb
LANGUAGE plpgsql
SET enable_seqscan TO 'off'
SET enable_bitmapscan TO 'off'
SET enable_sort TO 'off'
SET jit TO 'off'
SET plan_cache_mode TO 'force_generic_plan'
AS $$
DECLARE
    -- Commit without waiting for the disk. If a crash undoes the release, the leases expire instead.
    _ text := set_config('synchronous_commit', 'off', true);
    _name text;
    _line text;
    _key record;
    _capacity integer;
BEGIN
    -- 1. Delete the leases, and add their names to `_asked`.
    FOR _line, _capacity IN
        DELETE FROM core.holders WHERE generation = _run AND name = coalesce(_only, name) RETURNING name, capacity
    LOOP
        _asked := jsonb_build_object(_line, _capacity) || _asked;
    END LOOP;

    -- 2. Drop the names for which no job waits. Each PERFORM sets FOUND if there is a waiter.
    FOR _line IN SELECT jsonb_object_keys(_asked) LOOP
        _name := substring(_line FROM '^limit:(.*)');
        IF _name IS NULL THEN  -- a role that uses no limits need not be allowed to read their keys
            PERFORM FROM core.inbox
            WHERE service = _service AND starts_with(relay_error, 'waits for: ')
                AND relay_error = 'waits for: ' || _line
                AND available_at <= now()
            ORDER BY created_at LIMIT 1;
        ELSE
            SELECT waiters_from INTO _key FROM core.limit_keys
            WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1;
            PERFORM WHERE (
                SELECT true FROM core.inbox
                WHERE service = _service AND starts_with(relay_error, 'waits for: ')
                    AND relay_error = 'waits for: ' || _line
                    AND created_at >= coalesce((SELECT min(t) FROM unnest(_key.waiters_from) t), '-infinity')
                ORDER BY created_at LIMIT 1
            ) IS NOT NULL;
        END IF;
        IF NOT FOUND THEN
            _asked := _asked - _line;
        END IF;
    END LOOP;
    RETURN nullif(_asked, jsonb_build_object());
END $$;
