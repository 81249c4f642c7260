-- Wake as many waiting jobs as a limit has free slots, and return their number.
--
-- It wakes up to `_most` jobs, plus `_spare` for which there is no slot yet. A periodic caller passes over many keys in
-- one transaction, and also repairs their bookmarks. take_limits.sql explains the lines, bookmarks and query idioms.
CREATE OR REPLACE FUNCTION core.wake_slots(
    _service text, _line text, _capacity integer, _most integer, _spare integer, _is_periodic boolean
)
RETURNS integer
LANGUAGE plpgsql
SET enable_seqscan TO 'off'
SET enable_bitmapscan TO 'off'
SET enable_sort TO 'off'
SET jit TO 'off'
SET plan_cache_mode TO 'force_generic_plan'
AS $$
DECLARE
    _name text := substr(_line, 7);  -- without 'limit:'
    _lock bigint := hashtextextended(_service || '/' || _line, 0);  -- the key's lock in `take_limits`
    _key core.limit_keys;
    _bookmarks timestamptz[];
    _head record;  -- the first waiter that is due
    _room integer;
    _rows bigint[];
    _woken jsonb;  -- the generation of each woken row, by its ID
BEGIN
    -- 1. Lock the key. A periodic caller skips a full key that has no bookmark to check. It also skips a locked key,
    -- because waiting for several keys could deadlock with an admission.
    IF _is_periodic THEN
        SELECT * INTO _key FROM core.limit_keys
        WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1;
        IF _key.waiters_from IS NULL AND (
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
        ) >= _capacity THEN
            RETURN 0;
        ELSIF NOT pg_try_advisory_xact_lock(_lock) THEN
            RETURN 0;
        END IF;
    ELSE
        PERFORM pg_advisory_xact_lock(_lock);
    END IF;
    SELECT * INTO _key FROM core.limit_keys
    WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1;

    -- 2. Find the head of the line. A periodic caller reads from the start, and clears the bookmarks if they hide it.
    IF _is_periodic THEN
        _bookmarks := _key.waiters_from;
        _key.waiters_from := NULL;
    END IF;
    IF _key.priority_order IS NULL THEN
        SELECT * INTO _head FROM (SELECT 0 AS rank) ranks, LATERAL (
            SELECT id, queue, created_at FROM core.inbox
            WHERE service = _service AND starts_with(relay_error, 'waits for: ')
                AND relay_error = 'waits for: ' || _line
                AND available_at <= clock_timestamp()
                AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
            ORDER BY created_at LIMIT 1
        ) line
        LIMIT 1;
    ELSE
        SELECT * INTO _head FROM generate_series(0, 9) rank, LATERAL (
            SELECT id, queue, created_at FROM core.inbox
            WHERE service = _service AND starts_with(relay_error, 'waits for: ')
                AND relay_error = 'waits for: ' || _line
                AND available_at <= clock_timestamp()
                AND least(greatest(priority, 0), 9)
                    BETWEEN (4.5 + _key.priority_order * (rank - 4.5))::int
                    AND (4.5 + _key.priority_order * (rank - 4.5))::int
                AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
            ORDER BY least(greatest(priority, 0), 9), created_at LIMIT 1
        ) line
        LIMIT 1;
    END IF;
    IF _head.created_at < _bookmarks[_head.rank + 1] THEN
        UPDATE core.limit_keys SET waiters_from = NULL
        WHERE ctid = (
            SELECT ctid FROM core.limit_keys
            WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1
        );
        IF NOT FOUND THEN
            INSERT INTO core.limit_keys (service, name, waiters_from) VALUES (_service, _name, NULL)
            ON CONFLICT (service, name) DO UPDATE SET waiters_from = NULL;
        END IF;
    ELSIF _is_periodic THEN
        _key.waiters_from := _bookmarks;
    END IF;

    -- 3. Count the free slots.
    _room := _capacity - (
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
    );
    IF _room <= 0 OR _head.id IS NULL THEN
        RETURN 0;
    END IF;

    -- 4. Leave a slot for each job that is already woken, and is ahead of the head in the same queue. Forget the jobs
    -- whose turn has ended.
    SELECT _room - count(*) FILTER (WHERE queue = _head.queue AND (rank, created_at) <= (_head.rank, _head.created_at)),
        jsonb_object_agg(id, generation)
    INTO _room, _key.woken
    FROM (
        SELECT i.* FROM jsonb_each_text(_key.woken) w, LATERAL (
            SELECT id, generation, queue,
                CASE _key.priority_order
                    WHEN 1 THEN least(greatest(priority, 0), 9)
                    WHEN -1 THEN 9 - least(greatest(priority, 0), 9)
                    ELSE 0
                END AS rank,
                created_at, available_at
            FROM core.inbox
            WHERE id = w.key::bigint AND generation = w.value::bigint AND relay_error IS NULL
                AND available_at > now() - interval '30 s'
            OFFSET 0
        ) i
    ) woken;
    _room := greatest(least(_room, _most) + _spare, 0);

    -- 5. Lock that many waiters in the order of the line, and make them due for the relay.
    IF _key.priority_order IS NULL THEN
        _rows := ARRAY(
            SELECT id FROM (SELECT 0 AS rank) ranks, LATERAL (
                SELECT id, queue, created_at FROM core.inbox
                WHERE service = _service AND starts_with(relay_error, 'waits for: ')
                    AND relay_error = 'waits for: ' || _line
                    AND available_at <= clock_timestamp()
                    AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
                ORDER BY created_at LIMIT _room
                FOR UPDATE SKIP LOCKED
            ) line
            LIMIT _room
        );
    ELSE
        _rows := ARRAY(
            SELECT id FROM generate_series(0, 9) rank, LATERAL (
                SELECT id, queue, created_at FROM core.inbox
                WHERE service = _service AND starts_with(relay_error, 'waits for: ')
                    AND relay_error = 'waits for: ' || _line
                    AND available_at <= clock_timestamp()
                    AND least(greatest(priority, 0), 9)
                        BETWEEN (4.5 + _key.priority_order * (rank - 4.5))::int
                        AND (4.5 + _key.priority_order * (rank - 4.5))::int
                    AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
                ORDER BY least(greatest(priority, 0), 9), created_at LIMIT _room
                FOR UPDATE SKIP LOCKED
            ) line
            LIMIT _room
        );
    END IF;
    WITH changed AS (
        UPDATE core.inbox SET available_at = now(), leased_until = NULL, relay_error = NULL
        WHERE id = ANY(_rows)
        RETURNING id, generation
    )
    SELECT jsonb_object_agg(id, generation) INTO _woken FROM changed;

    -- 6. Record them, so that `take_limits` keeps their turns while they travel to a worker.
    IF _woken IS NOT NULL THEN
        UPDATE core.limit_keys SET woken = coalesce(_key.woken || _woken, _woken)
        WHERE ctid = (
            SELECT ctid FROM core.limit_keys
            WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1
        );
        IF NOT FOUND THEN
            INSERT INTO core.limit_keys (service, name, woken)
            VALUES (_service, _name, coalesce(_key.woken || _woken, _woken))
            ON CONFLICT (service, name) DO UPDATE SET woken = coalesce(_key.woken || _woken, _woken);
        END IF;
    END IF;
    RETURN cardinality(_rows);
END $$;
