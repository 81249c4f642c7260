-- Take a job's slots and charge its rates, or take none and name the line in which it must wait.
--
-- `_names` lists the keys of the job's limits. `_slots`, `_spacings` (seconds between starts) and `_bursts` are in the
-- same order. The job may wait `_patience` seconds in its worker. `Request` and `Answer` in
-- harness/features/limits/queries.py describe the other arguments and the results.
--
-- A key has two lines of parked inbox rows: `limit:NAME` for its slots and `rate:NAME` for its rate. A line is ordered
-- by rank, from 0 (most urgent) to 9, and then by `created_at`. Unless the limit is prioritized, every rank is 0.
--
-- An open snapshot keeps every old version of a key's row, and every deleted holder and waiter, in the indexes. These
-- idioms avoid reading them, here and in the other functions of limits:
--
-- * `name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1` means `name = _name`, but scans the index backwards and
--   so tends to meet the newest version first. With `=`, the planner would drop the ORDER BY.
-- * `UPDATE ... WHERE ctid = (...)` finds the row in the same way. It misses a row that does not exist yet or that
--   another transaction is changing, so an upsert follows.
-- * Holders are read from the bookmark `holders_from` on, and `older_holders` lists the earlier ones. Their union is
--   exact. Waiters are read from `waiters_from`, which has a time for each rank. That bookmark is only a hint:
--   `wake_slots` finds the waiters that it skips.
--
-- Plans are cached, and one that was made for empty tables must also suit full ones. So each query is tied to an index:
--
-- * The SET clauses discourage sequential scans and sorts, so an ORDER BY selects the index that has that order.
--   BETWEEN with equal bounds keeps a job ID or a priority in the ORDER BY.
-- * `(SELECT true ... ORDER BY ... LIMIT 1) IS NOT NULL` replaces EXISTS, which would discard the ORDER BY.
-- * `starts_with(relay_error, 'waits for: ')` repeats the predicate of the partial indexes on waiters.
-- * `substr(name, 1)` and `(...) IS TRUE` hide a condition from the indexes, which leaves the lookup by `generation`.
-- * `OFFSET 0` keeps a lateral subquery from being flattened into a join, so it remains one lookup per element.
-- * Each query of a line is written twice: for `inbox_waiters_idx`, and for `inbox_ranked_waiters_idx` if the limit is
--   prioritized. `priority_order` is then 1 or -1, so `4.5 + priority_order * (rank - 4.5)` is the priority that has
--   a given rank: `rank` or `9 - rank`.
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
    _ text;  -- takes unwanted results, because an assignment is cheaper than PERFORM
    _name text;
    _line text;
    _key core.limit_keys;  -- every field is NULL if the key has no row yet
    _keys core.limit_keys[];
    _other core.limit_keys;
    _override core.limit_overrides;
    _row bigint;  -- the ID of this job's inbox row
    _rank integer;
    _place timestamptz := coalesce(_since, 'infinity');  -- a new arrival comes last
    _now timestamptz;
    _reserved integer;  -- 1 if a slot is reserved for a job ahead of this one
    _reserved_starts integer;  -- 1 if a start is reserved for that job too
    _awaited text;  -- the line in which that job waits
    _running integer;
    _turns integer;  -- the number of woken jobs ahead of this one
    _usable integer[] := _slots;  -- each key's slots, less the reserved one
    _held float8;  -- seconds until the key's hold ends
    _wait float8;
    _entries bigint;  -- the index entries read before this key was checked
    _heads timestamptz[];  -- the arrival of the first waiter of each rank
    _is_behind boolean;
    _must_survive boolean := NOT _is_alone;  -- whether the commit must wait for the disk
BEGIN
    -- 1. Release the previous run's leases. Report those that have waiters, with their capacities.
    IF _previous IS NOT NULL THEN
        FOR _line, _running IN
            DELETE FROM core.holders WHERE generation = _previous RETURNING name, capacity
        LOOP
            _name := substr(_line, 7);  -- without 'limit:'
            -- This job takes a slot of its own key again, or wakes the waiters when it is refused.
            CONTINUE WHEN _name = ANY(_names);
            SELECT * INTO _key FROM core.limit_keys
            WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1;
            IF (
                SELECT true FROM core.inbox
                WHERE service = _service AND starts_with(relay_error, 'waits for: ')
                    AND relay_error = 'waits for: ' || _line
                    AND created_at >= coalesce((SELECT min(t) FROM unnest(_key.waiters_from) t), '-infinity')
                ORDER BY created_at LIMIT 1
            ) IS NOT NULL THEN
                _released := jsonb_build_object(_line, _running) || coalesce(_released, jsonb_build_object());
            END IF;
        END LOOP;
    END IF;

    -- 2. Lock the keys in the caller's order. Read the clock afterwards, because a waiter that was woken meanwhile is
    -- due later than `now()`.
    FOREACH _name IN ARRAY _names LOOP
        _ := pg_advisory_xact_lock(hashtextextended(_service || '/limit:' || _name, 0));
    END LOOP;
    _now := (CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END);
    _delay := 0;
    _debts := _spacings;

    -- 3. Check each key without taking anything. The first one that refuses the job sets `_waits_for`.
    FOR n IN 1..cardinality(_names) LOOP
        -- 3a. Read an operator's override, the key's state and the job's rank.
        _name := _names[n];
        SELECT * INTO _override FROM core.limit_overrides WHERE service = _service AND name = _name;
        IF FOUND THEN
            _slots[n] := coalesce(_override.concurrency, _slots[n]);
            _spacings[n] := coalesce(_override.spacing, _spacings[n]);
            _bursts[n] := coalesce(_override.burst, _bursts[n]);
        END IF;
        SELECT * INTO _key FROM core.limit_keys
        WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1;
        _entries := pg_stat_get_xact_tuples_returned('core.holders_acquired_idx'::regclass)
            + pg_stat_get_xact_tuples_returned('core.inbox_waiters_idx'::regclass)
            + pg_stat_get_xact_tuples_returned('core.inbox_ranked_waiters_idx'::regclass);
        _rank := 0;
        IF _key.priority_order IS NOT NULL OR _key.woken IS NOT NULL THEN
            SELECT id,
                CASE _key.priority_order
                    WHEN 1 THEN least(greatest(priority, 0), 9)
                    WHEN -1 THEN 9 - least(greatest(priority, 0), 9)
                    ELSE 0
                END
            INTO _row, _rank
            FROM core.inbox
            WHERE consumer = _consumer AND job_id BETWEEN _job_id AND _job_id ORDER BY job_id LIMIT 1;
            _rank := coalesce(_rank, 9);  -- a job gets its rank by joining the line
        END IF;

        -- 3b. A job that needs several limits reserves its place in each, so that later jobs cannot starve it.
        -- Leave room for such a job if it is ahead of this one, due and not paused.
        _running := 0;
        _reserved := 0;
        _reserved_starts := 0;
        IF _key.reserved_until > _now THEN
            SELECT count(*), substring(max(relay_error) FROM '^waits for: (.*)') INTO _reserved, _awaited
            FROM core.inbox
            WHERE id = _key.reserved_for
                AND (
                    CASE _key.priority_order
                        WHEN 1 THEN least(greatest(priority, 0), 9)
                        WHEN -1 THEN 9 - least(greatest(priority, 0), 9)
                        ELSE 0
                    END,
                    created_at
                ) < (_rank, _place)
                AND available_at <= (CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END)
                AND relay_error IS DISTINCT FROM 'paused';
            SELECT * INTO _other FROM core.limit_keys
            WHERE service = _service AND name = substring(_awaited FROM '^rate:(.*)');
            -- The reservation does not count while that job waits for a key that is on hold.
            _reserved := CASE WHEN _other.held_until > _now THEN 0 ELSE _reserved END;
            -- A reserved start stops the whole key, so none is kept while that job waits for a slot or a slower rate.
            _reserved_starts := CASE WHEN _awaited IS NULL OR _other.spacing <= _spacings[n] THEN _reserved ELSE 0 END;
        END IF;
        _usable[n] := greatest(_slots[n] - _reserved, 0);

        -- 3c. Check the concurrency. The job waits if a waiter is ahead of it, or if no slot is free.
        IF _slots[n] > 0 AND _waits_for IS NULL THEN
            _line := 'limit:' || _name;
            -- Only waiters of the job's own queue count, because another queue may have a backlog or no worker.
            -- LIMIT 100 bounds the search for one.
            IF _key.priority_order IS NULL THEN
                _is_behind := EXISTS (
                    SELECT FROM (SELECT 0 AS rank) ranks, LATERAL (
                        SELECT id, queue, created_at FROM core.inbox
                        WHERE service = _service AND starts_with(relay_error, 'waits for: ')
                            AND relay_error = 'waits for: ' || _line
                            AND rank <= _rank AND created_at < CASE WHEN rank < _rank THEN 'infinity' ELSE _place END
                            AND available_at <= (CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END)
                            AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
                        ORDER BY created_at LIMIT 100
                    ) line
                    WHERE queue = _queue
                );
            ELSE
                _is_behind := EXISTS (
                    SELECT FROM generate_series(0, 9) rank, LATERAL (
                        SELECT id, queue, created_at FROM core.inbox
                        WHERE service = _service AND starts_with(relay_error, 'waits for: ')
                            AND relay_error = 'waits for: ' || _line
                            AND rank <= _rank AND created_at < CASE WHEN rank < _rank THEN 'infinity' ELSE _place END
                            AND available_at <= (CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END)
                            AND least(greatest(priority, 0), 9)
                                BETWEEN (4.5 + _key.priority_order * (rank - 4.5))::int
                                AND (4.5 + _key.priority_order * (rank - 4.5))::int
                            AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
                        ORDER BY least(greatest(priority, 0), 9), created_at LIMIT 100
                    ) line
                    WHERE queue = _queue
                );
            END IF;
            IF _is_behind THEN
                _waits_for := _line;
            ELSE
                -- A woken job has left the line but holds no slot yet. It keeps its turn for 30 seconds, or for 2
                -- against a job of another queue. The job with the reservation has already been counted.
                _turns := 0;
                IF _key.woken IS NOT NULL THEN
                    SELECT count(*) INTO _turns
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
                    ) woken
                    WHERE (rank, created_at) < (_rank, _place)
                        AND (_reserved = 0 OR id <> _key.reserved_for)
                        AND (queue = _queue OR available_at > _now - interval '2 s');
                END IF;
                -- Count the other holders, and note whether one of them arrived after this job.
                SELECT count(*), bool_or(arrived_at > _place) INTO _running, _is_behind
                FROM (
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
                WHERE generation <> _run;
                IF _running + _turns >= _usable[n] THEN
                    _waits_for := _line;
                    _is_overtaken := coalesce(_is_behind, false);
                END IF;
            END IF;
        END IF;

        -- 3d. Check the rate and any hold. Each start adds one spacing to the key's debt, which ends at `paid_at`.
        -- A job may start once the debt is down to `burst - 1` spacings.
        IF _waits_for IS NULL AND (_spacings[n] > 0 OR _key.held_until IS NOT NULL) THEN
            _held := greatest(date_part('epoch', _key.held_until - _now), 0);
            -- Scale the debt, so that a change of rate also applies to the starts that are still being paid off.
            _debts[n] := greatest(
                _held,
                date_part('epoch', _key.charged_at - _now)
                    + date_part('epoch', _key.paid_at - _key.charged_at) * _spacings[n] / _key.spacing
            );
            _wait := _debts[n] - (_bursts[n] - 1) * _spacings[n];
            _delay := greatest(_delay, _held, _wait);
            _line := 'rate:' || _name;
            IF greatest(_held, _wait + _reserved_starts * _spacings[n]) > _patience THEN
                _waits_for := _line;
                _is_overtaken := _key.arrived_at > _place;
            END IF;
            -- Waiters that could start soon have been promised start times, so the line is worth a query only then.
            -- Unlike in 3c, a more urgent job that arrived later is not ahead: a promised start time stays valid.
            IF _is_overtaken OR (_waits_for IS NULL AND (_key.promised_until > _now OR _is_frozen)) THEN
                IF _key.priority_order IS NULL THEN
                    _is_behind := EXISTS (
                        SELECT FROM (SELECT 0 AS rank) ranks, LATERAL (
                            SELECT id, queue, created_at FROM core.inbox
                            WHERE service = _service AND starts_with(relay_error, 'waits for: ')
                                AND relay_error = 'waits for: ' || _line
                                AND rank <= _rank AND created_at < _place
                                AND available_at <= (CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END)
                                AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
                            ORDER BY created_at LIMIT 100
                        ) line
                        WHERE queue = _queue
                    );
                ELSE
                    _is_behind := EXISTS (
                        SELECT FROM generate_series(0, 9) rank, LATERAL (
                            SELECT id, queue, created_at FROM core.inbox
                            WHERE service = _service AND starts_with(relay_error, 'waits for: ')
                                AND relay_error = 'waits for: ' || _line
                                AND rank <= _rank AND created_at < _place
                                AND available_at <= (CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END)
                                AND least(greatest(priority, 0), 9)
                                    BETWEEN (4.5 + _key.priority_order * (rank - 4.5))::int
                                    AND (4.5 + _key.priority_order * (rank - 4.5))::int
                                AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
                            ORDER BY least(greatest(priority, 0), 9), created_at LIMIT 100
                        ) line
                        WHERE queue = _queue
                    );
                END IF;
                IF _is_behind THEN
                    _waits_for := _line;
                    _is_overtaken := false;
                END IF;
            END IF;
        END IF;

        -- 3e. Move the bookmarks if those queries have read many more index entries than there are holders, which
        -- suggests deleted rows.
        IF pg_stat_get_xact_tuples_returned('core.holders_acquired_idx'::regclass)
            + pg_stat_get_xact_tuples_returned('core.inbox_waiters_idx'::regclass)
            + pg_stat_get_xact_tuples_returned('core.inbox_ranked_waiters_idx'::regclass)
            - _entries > _running + 16
            AND NOT _is_frozen
        THEN
            -- `pass_slot` shares this lock while it replaces a holder, which the new bookmark could otherwise miss.
            IF pg_try_advisory_xact_lock(hashtextextended(_service || '/bookmark:' || _name, 0)) THEN
                _key.older_holders := ARRAY(
                    SELECT generation FROM (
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
                _key.holders_from := greatest(clock_timestamp(), _key.holders_from);
                -- Each rank's bookmark moves to its oldest waiter in either line, or to the present if it has none.
                -- `AND true` has no effect: here, a waiter counts whether or not it is due.
                _heads := array_fill(_now, ARRAY[CASE WHEN _key.priority_order IS NULL THEN 1 ELSE 10 END]);
                FOREACH _line IN ARRAY ARRAY['limit:' || _name, 'rate:' || _name] LOOP
                    IF _key.priority_order IS NULL THEN
                        _heads := ARRAY(
                            SELECT least(_heads[r + 1], (
                                SELECT created_at FROM (SELECT 0 AS rank) ranks, LATERAL (
                                    SELECT id, queue, created_at FROM core.inbox
                                    WHERE service = _service AND starts_with(relay_error, 'waits for: ')
                                        AND relay_error = 'waits for: ' || _line AND true
                                        AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
                                    ORDER BY created_at LIMIT 1
                                ) line
                                WHERE rank = r LIMIT 1
                            ))
                            FROM generate_series(0, cardinality(_heads) - 1) r
                        );
                    ELSE
                        _heads := ARRAY(
                            SELECT least(_heads[r + 1], (
                                SELECT created_at FROM generate_series(0, 9) rank, LATERAL (
                                    SELECT id, queue, created_at FROM core.inbox
                                    WHERE service = _service AND starts_with(relay_error, 'waits for: ')
                                        AND relay_error = 'waits for: ' || _line AND true
                                        AND least(greatest(priority, 0), 9)
                                            BETWEEN (4.5 + _key.priority_order * (rank - 4.5))::int
                                            AND (4.5 + _key.priority_order * (rank - 4.5))::int
                                        AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
                                    ORDER BY least(greatest(priority, 0), 9), created_at LIMIT 1
                                ) line
                                WHERE rank = r LIMIT 1
                            ))
                            FROM generate_series(0, cardinality(_heads) - 1) r
                        );
                    END IF;
                END LOOP;
                UPDATE core.limit_keys
                SET older_holders = _key.older_holders, holders_from = _key.holders_from, waiters_from = _heads
                WHERE ctid = (
                    SELECT ctid FROM core.limit_keys
                    WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1
                );
                IF NOT FOUND THEN
                    INSERT INTO core.limit_keys (service, name, older_holders, holders_from, waiters_from)
                    VALUES (_service, _name, _key.older_holders, _key.holders_from, _heads)
                    ON CONFLICT (service, name) DO UPDATE
                    SET older_holders = _key.older_holders, holders_from = _key.holders_from, waiters_from = _heads;
                END IF;
            END IF;
        END IF;
        _keys[n] := _key;
    END LOOP;

    -- 4. If a key has refused the job, return without any slot. The caller parks the job.
    IF _waits_for IS NOT NULL THEN
        IF _previous IS NOT NULL THEN  -- `pass_slot` may have given this job some of its slots
            DELETE FROM core.holders WHERE generation = _run AND starts_with(name, 'limit:');
        END IF;
        _slots := _usable;
        RETURN;
    END IF;

    -- 5. Every key admits the job, so record its start in each.
    FOR n IN 1..cardinality(_names) LOOP
        _name := _names[n];
        _key := _keys[n];

        -- 5a. Take a slot, or renew the one that the run has. An `acquired_at` before the bookmark would hide it.
        IF _slots[n] > 0 THEN
            INSERT INTO core.holders (
                generation, name, service, consumer, job_id, task, tenant, worker, capacity,
                acquired_at, expires_at, arrived_at
            ) VALUES (
                _run, 'limit:' || _name, _service, _consumer, _job_id, _task, _tenant, _worker, _slots[n],
                greatest(_now, _key.holders_from), clock_timestamp() + _lease * interval '1 s', coalesce(_since, now())
            )
            ON CONFLICT (generation, name) DO UPDATE SET expires_at = excluded.expires_at;
            _must_survive := true;
        END IF;

        -- 5b. Charge the rate one spacing, counted from the end of its debt or from the job's start if that is later.
        IF _spacings[n] > 0 THEN
            _wait := greatest(_debts[n], _delay) + _spacings[n];
            UPDATE core.limit_keys
            SET charged_at = _now, paid_at = _now + _wait * interval '1 s', spacing = _spacings[n],
                arrived_at = coalesce(_since, now()), job_id = _job_id, tenant = _tenant
            WHERE ctid = (
                SELECT ctid FROM core.limit_keys
                WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1
            );
            IF NOT FOUND THEN
                INSERT INTO core.limit_keys (service, name, charged_at, paid_at, spacing, arrived_at, job_id, tenant)
                VALUES (
                    _service, _name, _now, _now + _wait * interval '1 s', _spacings[n],
                    coalesce(_since, now()), _job_id, _tenant
                )
                ON CONFLICT (service, name) DO UPDATE
                SET charged_at = _now, paid_at = _now + _wait * interval '1 s', spacing = _spacings[n],
                    arrived_at = coalesce(_since, now()), job_id = _job_id, tenant = _tenant;
            END IF;
            -- A crash may lose a charge that is paid off before the server can be back.
            _must_survive := _must_survive OR _wait > 0.01;
        END IF;

        -- 5c. Remove this job from the woken ones, along with any whose turn has ended.
        IF _key.woken IS NOT NULL THEN
            SELECT jsonb_object_agg(id, generation) INTO _key.woken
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
            ) woken
            WHERE id IS DISTINCT FROM _row;
            UPDATE core.limit_keys SET woken = _key.woken
            WHERE ctid = (
                SELECT ctid FROM core.limit_keys
                WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1
            );
            IF NOT FOUND THEN
                INSERT INTO core.limit_keys (service, name, woken) VALUES (_service, _name, _key.woken)
                ON CONFLICT (service, name) DO UPDATE SET woken = _key.woken;
            END IF;
        END IF;

        -- 5d. End this job's own reservation.
        IF _key.reserved_until > _now AND _key.reserved_since = _since THEN
            UPDATE core.limit_keys SET reserved_until = NULL
            WHERE service = _service AND name = _name AND reserved_since = _since;
        END IF;
    END LOOP;

    -- 6. Commit without waiting for the disk if the transaction has written nothing that must survive a crash.
    IF NOT _must_survive THEN
        _ := set_config('synchronous_commit', 'off', true);
    END IF;
END $$;
