-- Take a job's slots and charge its rates, or give it a place in their lines.
CREATE OR REPLACE FUNCTION core.take_limits(
    _service text, _consumer text, _job_id text, _task text, _tenant text, _worker text, _run bigint,
    _lease double precision, _queue text, _since timestamp with time zone, _patience double precision,
    _is_alone boolean, _is_frozen boolean, _previous bigint, _names text[], INOUT _slots integer[],
    _spacings double precision[], _bursts integer[], OUT _waits_for text, OUT _is_overtaken boolean,
    OUT _delay double precision, OUT _debts double precision[], OUT _released jsonb
)
RETURNS record
LANGUAGE plpgsql
SET enable_seqscan TO 'off'
SET enable_bitmapscan TO 'off'
SET enable_sort TO 'off'
SET jit TO 'off'
SET plan_cache_mode TO 'force_generic_plan'
AS $$
DECLARE
    _ text;
    _name text;
    _line text;
    _key core.limit_keys;
    _keys core.limit_keys[];
    _other core.limit_keys;
    _override core.limit_overrides;
    _row bigint;
    _rank integer;
    _place timestamptz := coalesce(_since, 'infinity');
    _now timestamptz;
    _reserved integer;
    _reserved_starts integer;
    _awaited text;
    _running integer;
    _turns integer;
    _usable integer[] := _slots;
    _held float8;
    _wait float8;
    _entries bigint;
    _heads timestamptz[];
    _is_behind boolean;
    _must_survive boolean := NOT _is_alone;
BEGIN
    IF _previous IS NOT NULL THEN
        FOR _line, _running IN DELETE FROM core.holders WHERE generation = _previous RETURNING name, capacity LOOP
            -- This job takes a slot of its own key again, or wakes the waiters when it is refused.
            _name := substr(_line, 7);
            CONTINUE WHEN _name = ANY(_names);
            SELECT * INTO _key FROM core.limit_keys WHERE service = _service AND name BETWEEN _name AND _name
                ORDER BY name DESC LIMIT 1;
            IF (
    SELECT true FROM core.inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ')
        AND relay_error = 'waits for: ' || _line AND created_at >= coalesce((SELECT min(t)
        FROM unnest(_key.waiters_from) t), '-infinity')
    ORDER BY created_at LIMIT 1
) IS NOT NULL THEN
                _released := jsonb_build_object(_line, _running) || coalesce(_released, jsonb_build_object());
            END IF;
        END LOOP;
    END IF;
    FOREACH _name IN ARRAY _names LOOP
        _ := pg_advisory_xact_lock(hashtextextended(_service || '/limit:' || _name, 0));
    END LOOP;
    _now := (CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END);
    _delay := 0;
    _debts := _spacings;
    FOR n IN 1..cardinality(_names) LOOP
        _name := _names[n];
        SELECT * INTO _override FROM core.limit_overrides WHERE service = _service AND name = _name;
        IF FOUND THEN
            _slots[n] := coalesce(_override.concurrency, _slots[n]);
            _spacings[n] := coalesce(_override.spacing, _spacings[n]);
            _bursts[n] := coalesce(_override.burst, _bursts[n]);
        END IF;
        SELECT * INTO _key FROM core.limit_keys WHERE service = _service AND name BETWEEN _name AND _name
            ORDER BY name DESC LIMIT 1;
        _entries := pg_stat_get_xact_tuples_returned('core.holders_acquired_idx'::regclass) +
            pg_stat_get_xact_tuples_returned('core.inbox_waiters_idx'::regclass) +
            pg_stat_get_xact_tuples_returned('core.inbox_ranked_waiters_idx'::regclass);
        _rank := 0;
        IF _key.priority_order IS NOT NULL OR _key.woken IS NOT NULL THEN
            SELECT id, CASE _key.priority_order WHEN 1 THEN least(greatest(priority, 0), 9) WHEN -1
                THEN 9 - least(greatest(priority, 0), 9) ELSE 0 END INTO _row, _rank FROM core.inbox
            WHERE consumer = _consumer AND job_id BETWEEN _job_id AND _job_id ORDER BY job_id LIMIT 1;
            _rank := coalesce(_rank, 9);  -- a job gets its rank by joining the line
        END IF;
        _running := 0;
        _reserved := 0;
        _reserved_starts := 0;
        IF _key.reserved_until > _now THEN
            SELECT count(*), substring(max(relay_error) FROM '^waits for: (.*)') INTO _reserved, _awaited
            FROM core.inbox WHERE id = _key.reserved_for AND (CASE _key.priority_order WHEN 1
                THEN least(greatest(priority, 0), 9) WHEN -1 THEN 9 - least(greatest(priority, 0), 9)
                ELSE 0 END, created_at) < (_rank, _place)
                AND available_at <= (CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END)
                    AND relay_error IS DISTINCT FROM 'paused';
            -- A reserved start stops the whole key, so it is kept only during a wait for a rate that is no slower.
            -- Nothing is kept during a hold.
            SELECT * INTO _other FROM core.limit_keys
            WHERE service = _service AND name = substring(_awaited FROM '^rate:(.*)');
            _reserved := CASE WHEN _other.held_until > _now THEN 0 ELSE _reserved END;
            _reserved_starts := CASE WHEN _awaited IS NULL OR _other.spacing <= _spacings[n] THEN _reserved ELSE 0 END;
        END IF;
        _usable[n] := greatest(_slots[n] - _reserved, 0);
        IF _slots[n] > 0 AND _waits_for IS NULL THEN
            _line := 'limit:' || _name;
            IF _key.priority_order IS NULL THEN _is_behind := EXISTS (SELECT
                FROM (SELECT 0 AS rank) ranks, LATERAL (SELECT id, queue, created_at FROM core.inbox
                WHERE service = _service AND starts_with(relay_error, 'waits for: ')
                AND relay_error = 'waits for: ' || _line AND rank <= _rank AND created_at < CASE WHEN rank < _rank
                THEN 'infinity' ELSE _place END
    AND available_at <= (CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END)
        AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity') ORDER BY created_at LIMIT 100) line
        WHERE queue = _queue); ELSE _is_behind := EXISTS (SELECT FROM generate_series(0, 9) rank, LATERAL (
        SELECT id, queue, created_at FROM core.inbox WHERE service = _service
            AND starts_with(relay_error, 'waits for: ') AND relay_error = 'waits for: ' || _line AND rank <= _rank
            AND created_at < CASE WHEN rank < _rank THEN 'infinity' ELSE _place END
    AND available_at <= (CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END)
        AND least(greatest(priority, 0), 9) BETWEEN (4.5 + _key.priority_order * (rank - 4.5))::int
        AND (4.5 + _key.priority_order * (rank - 4.5))::int AND created_at >= coalesce(_key.waiters_from[rank + 1],
        '-infinity')
        ORDER BY least(greatest(priority, 0), 9), created_at LIMIT 100
    ) line WHERE queue = _queue); END IF;
            IF _is_behind THEN
                _waits_for := _line;
            ELSE
                _turns := 0;
                IF _key.woken IS NOT NULL THEN
                    -- Another queue may have a backlog or no worker, so its jobs keep their turn only briefly.
                    SELECT count(*) INTO _turns FROM (
    SELECT i.* FROM jsonb_each_text(_key.woken) w, LATERAL (
        SELECT id, generation, queue, CASE _key.priority_order WHEN 1 THEN least(greatest(priority, 0), 9) WHEN -1
            THEN 9 - least(greatest(priority, 0), 9) ELSE 0 END AS rank, created_at, available_at FROM core.inbox
        WHERE id = w.key::bigint AND generation = w.value::bigint AND relay_error IS NULL
            AND available_at > now() - interval '30 s' OFFSET 0
    ) i
) woken
                    WHERE (rank, created_at) < (_rank, _place) AND (_reserved = 0 OR id <> _key.reserved_for)
                        AND (queue = _queue OR available_at > _now - interval '2 s');
                END IF;
                SELECT count(*), bool_or(arrived_at > _place) INTO _running, _is_behind FROM (
    (SELECT generation, arrived_at FROM core.holders WHERE service = _service AND name = 'limit:' || _name
        AND acquired_at >= coalesce(_key.holders_from, '-infinity') ORDER BY acquired_at)
    UNION ALL
    SELECT h.* FROM unnest(_key.older_holders) run, LATERAL (
        SELECT generation, arrived_at FROM core.holders
        WHERE generation = run AND substr(name, 1) = 'limit:' || _name AND (acquired_at < _key.holders_from) IS TRUE
        OFFSET 0
    ) h
) holder
                WHERE generation <> _run;
                IF _running + _turns >= _usable[n] THEN
                    _waits_for := _line;
                    _is_overtaken := coalesce(_is_behind, false);
                END IF;
            END IF;
        END IF;
        IF _waits_for IS NULL AND (_spacings[n] > 0 OR _key.held_until IS NOT NULL) THEN
            -- A change of rate also applies to the starts that are still being paid off.
            _held := greatest(date_part('epoch', _key.held_until - _now), 0);
            _debts[n] := greatest(_held, date_part('epoch', _key.charged_at - _now)
                + date_part('epoch', _key.paid_at - _key.charged_at) * _spacings[n] / _key.spacing);
            _wait := _debts[n] - (_bursts[n] - 1) * _spacings[n];
            _delay := greatest(_delay, _held, _wait);
            _line := 'rate:' || _name;
            IF greatest(_held, _wait + _reserved_starts * _spacings[n]) > _patience THEN
                _waits_for := _line;
                _is_overtaken := _key.arrived_at > _place;
            END IF;
            -- Waiters that could start soon have been promised start times, so the line is worth a query only then.
            IF _is_overtaken OR (_waits_for IS NULL AND (_key.promised_until > _now OR _is_frozen)) THEN
                IF _key.priority_order IS NULL THEN _is_behind := EXISTS (SELECT
                    FROM (SELECT 0 AS rank) ranks, LATERAL (SELECT id, queue, created_at FROM core.inbox
                    WHERE service = _service AND starts_with(relay_error, 'waits for: ')
                    AND relay_error = 'waits for: ' || _line AND rank <= _rank AND created_at < _place
                    AND available_at <= (CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END)
                    AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
                    ORDER BY created_at LIMIT 100) line WHERE queue = _queue); ELSE _is_behind := EXISTS (SELECT
                    FROM generate_series(0, 9) rank, LATERAL (
        SELECT id, queue, created_at FROM core.inbox WHERE service = _service
            AND starts_with(relay_error, 'waits for: ') AND relay_error = 'waits for: ' || _line AND rank <= _rank
            AND created_at < _place AND available_at <= (CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END)
            AND least(greatest(priority, 0), 9) BETWEEN (4.5 + _key.priority_order * (rank - 4.5))::int
            AND (4.5 + _key.priority_order * (rank - 4.5))::int
            AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
        ORDER BY least(greatest(priority, 0), 9), created_at LIMIT 100
    ) line WHERE queue = _queue); END IF;
                IF _is_behind THEN
                    _waits_for := _line;
                    _is_overtaken := false;
                END IF;
            END IF;
        END IF;
        -- Move the bookmarks if those queries have read many deleted rows.
        IF pg_stat_get_xact_tuples_returned('core.holders_acquired_idx'::regclass) +
            pg_stat_get_xact_tuples_returned('core.inbox_waiters_idx'::regclass) +
            pg_stat_get_xact_tuples_returned('core.inbox_ranked_waiters_idx'::regclass) - _entries > _running + 16
            AND NOT _is_frozen THEN
            IF pg_try_advisory_xact_lock(hashtextextended(_service || '/bookmark:' || _name, 0)) THEN
                _key.older_holders := ARRAY(SELECT generation FROM (
    (SELECT generation, arrived_at FROM core.holders WHERE service = _service AND name = 'limit:' || _name
        AND acquired_at >= coalesce(_key.holders_from, '-infinity') ORDER BY acquired_at)
    UNION ALL
    SELECT h.* FROM unnest(_key.older_holders) run, LATERAL (
        SELECT generation, arrived_at FROM core.holders
        WHERE generation = run AND substr(name, 1) = 'limit:' || _name AND (acquired_at < _key.holders_from) IS TRUE
        OFFSET 0
    ) h
) holder);
                _key.holders_from := greatest(clock_timestamp(), _key.holders_from);
                _heads := array_fill(_now, ARRAY[CASE WHEN _key.priority_order IS NULL THEN 1 ELSE 10 END]);
                FOREACH _line IN ARRAY ARRAY['limit:' || _name, 'rate:' || _name] LOOP
                    IF _key.priority_order IS NULL THEN _heads := ARRAY(
    SELECT least(_heads[r + 1], (SELECT created_at FROM (SELECT 0 AS rank) ranks, LATERAL (SELECT id, queue, created_at
        FROM core.inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ')
        AND relay_error = 'waits for: ' || _line AND true AND created_at >= coalesce(_key.waiters_from[rank + 1],
        '-infinity') ORDER BY created_at LIMIT 1) line WHERE rank = r LIMIT 1))
    FROM generate_series(0, cardinality(_heads) - 1) r
); ELSE _heads := ARRAY(
    SELECT least(_heads[r + 1], (SELECT created_at FROM generate_series(0, 9) rank, LATERAL (
        SELECT id, queue, created_at FROM core.inbox WHERE service = _service
            AND starts_with(relay_error, 'waits for: ') AND relay_error = 'waits for: ' || _line AND true
            AND least(greatest(priority, 0), 9) BETWEEN (4.5 + _key.priority_order * (rank - 4.5))::int
            AND (4.5 + _key.priority_order * (rank - 4.5))::int
            AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
        ORDER BY least(greatest(priority, 0), 9), created_at LIMIT 1
    ) line WHERE rank = r LIMIT 1))
    FROM generate_series(0, cardinality(_heads) - 1) r
); END IF;
                END LOOP;
                UPDATE core.limit_keys SET older_holders = _key.older_holders, holders_from = _key.holders_from,
                    waiters_from = _heads WHERE ctid = (SELECT ctid FROM core.limit_keys WHERE service = _service
                    AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1);
        IF NOT FOUND THEN
            INSERT INTO core.limit_keys (service, name, older_holders, holders_from, waiters_from)
            VALUES (_service, _name, _key.older_holders, _key.holders_from, _heads) ON CONFLICT (service,
                name) DO UPDATE SET older_holders = _key.older_holders, holders_from = _key.holders_from,
                waiters_from = _heads;
        END IF;
            END IF;
        END IF;
        _keys[n] := _key;
    END LOOP;
    IF _waits_for IS NOT NULL THEN
        IF _previous IS NOT NULL THEN  -- `pass_slot` may have given this job some of its slots
            DELETE FROM core.holders WHERE generation = _run AND starts_with(name, 'limit:');
        END IF;
        _slots := _usable;
        RETURN;
    END IF;
    FOR n IN 1..cardinality(_names) LOOP
        _name := _names[n];
        _key := _keys[n];
        IF _slots[n] > 0 THEN
            INSERT INTO core.holders (
                generation, name, service, consumer, job_id, task, tenant, worker, capacity, acquired_at, expires_at,
                arrived_at
            ) VALUES (
                _run, 'limit:' || _name, _service, _consumer, _job_id, _task, _tenant, _worker, _slots[n],
                greatest(_now, _key.holders_from), clock_timestamp() + _lease * interval '1 s', coalesce(_since, now())
            ) ON CONFLICT (generation, name) DO UPDATE SET expires_at = excluded.expires_at;
            _must_survive := true;
        END IF;
        IF _spacings[n] > 0 THEN
            _wait := greatest(_debts[n], _delay) + _spacings[n];
            UPDATE core.limit_keys SET charged_at = _now, paid_at = _now + _wait * interval '1 s',
                spacing = _spacings[n], arrived_at = coalesce(_since, now()), job_id = _job_id, tenant = _tenant
                WHERE ctid = (SELECT ctid FROM core.limit_keys WHERE service = _service AND name BETWEEN _name AND _name
                ORDER BY name DESC LIMIT 1);
        IF NOT FOUND THEN
            INSERT INTO core.limit_keys (service, name, charged_at, paid_at, spacing, arrived_at, job_id, tenant)
            VALUES (_service, _name, _now, _now + _wait * interval '1 s', _spacings[n], coalesce(_since, now()),
                _job_id, _tenant) ON CONFLICT (service, name) DO UPDATE SET charged_at = _now,
                paid_at = _now + _wait * interval '1 s', spacing = _spacings[n], arrived_at = coalesce(_since, now()),
                job_id = _job_id, tenant = _tenant;
        END IF;
            -- A crash may lose a charge that is paid off before the server can be back.
            _must_survive := _must_survive OR _wait > 0.01;
        END IF;
        IF _key.woken IS NOT NULL THEN
            SELECT jsonb_object_agg(id, generation) INTO _key.woken FROM (
    SELECT i.* FROM jsonb_each_text(_key.woken) w, LATERAL (
        SELECT id, generation, queue, CASE _key.priority_order WHEN 1 THEN least(greatest(priority, 0), 9) WHEN -1
            THEN 9 - least(greatest(priority, 0), 9) ELSE 0 END AS rank, created_at, available_at FROM core.inbox
        WHERE id = w.key::bigint AND generation = w.value::bigint AND relay_error IS NULL
            AND available_at > now() - interval '30 s' OFFSET 0
    ) i
) woken WHERE id IS DISTINCT FROM _row;
            UPDATE core.limit_keys SET woken = _key.woken WHERE ctid = (SELECT ctid FROM core.limit_keys
                WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1);
        IF NOT FOUND THEN
            INSERT INTO core.limit_keys (service, name, woken)
            VALUES (_service, _name, _key.woken) ON CONFLICT (service, name) DO UPDATE SET woken = _key.woken;
        END IF;
        END IF;
        IF _key.reserved_until > _now AND _key.reserved_since = _since THEN
            UPDATE core.limit_keys SET reserved_until = NULL
            WHERE service = _service AND name = _name AND reserved_since = _since;
        END IF;
    END LOOP;
    IF NOT _must_survive THEN
        _ := set_config('synchronous_commit', 'off', true);
    END IF;
END $$;
