-- The whole schema, as the migrations leave it. `make schema` generates this file: do not edit it.
-- It is for reading. Create and upgrade a database with `celery -A yourapp harness migrate`.
-- The descriptions of the tables and columns come from docs/make/columns.py.

SET check_function_bodies = false;

CREATE SCHEMA core;

CREATE FUNCTION core.arguments_digest(args json, kwargs json) RETURNS bytea
    LANGUAGE plpgsql STABLE STRICT
    AS $$
DECLARE
    both_texts CONSTANT text := args::text || kwargs::text;
BEGIN
    IF current_setting('server_encoding') <> 'UTF8'
        OR strpos(both_texts, '__type__') > 0 OR strpos(both_texts, chr(92) || 'u005') > 0
    THEN
        RETURN NULL;
    END IF;
    RETURN sha256(convert_to(
        '[' || "core".canonical_json(args, 50) || ',' || "core".canonical_json(kwargs, 50) || ']', 'UTF8'));
EXCEPTION WHEN data_exception OR program_limit_exceeded THEN
    RETURN NULL;
END $$;

CREATE FUNCTION core.audit_log_is_append_only() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
        BEGIN
            RAISE EXCEPTION 'audit_log is append-only: % is refused', TG_OP USING ERRCODE = 'restrict_violation';
        END $$;

CREATE FUNCTION core.audit_messages_are_kept() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
    IF TG_OP = 'DELETE' THEN
        IF EXISTS (
            SELECT FROM "core".audit_log a JOIN "core".audit_log erased ON erased.letter_id = a.letter_id
            WHERE a.id = OLD.audit_id AND erased.action = 'erased'
              AND erased.details @> jsonb_build_object('audit_id', OLD.audit_id)
        ) THEN
            RETURN OLD;
        END IF;
    END IF;
    RAISE EXCEPTION 'audit_messages is append-only: % is refused; see harness audit erase', TG_OP
    USING ERRCODE = 'restrict_violation';
END $$;

CREATE FUNCTION core.canonical_json(value json, levels integer) RETURNS text
    LANGUAGE plpgsql IMMUTABLE STRICT
    AS $$
DECLARE
    blanks CONSTANT text := ' ' || chr(9) || chr(10) || chr(13);
BEGIN
    IF levels = 0 THEN
        RETURN NULL;
    END IF;
    CASE json_typeof(value)
    WHEN 'object' THEN
        RETURN (
            SELECT CASE WHEN count(*) = count(pair) THEN
                '{' || coalesce(string_agg(pair, ',' ORDER BY key COLLATE "C"), '') || '}' END
            FROM (
                SELECT DISTINCT ON (e.key) e.key,
                    "core".canonical_text(e.key) || ':' || "core".canonical_json(e.value, levels - 1) AS pair
                FROM json_each(value) WITH ORDINALITY AS e(key, value, n) ORDER BY e.key, e.n DESC
            ) pairs);
    WHEN 'array' THEN
        RETURN (
            SELECT CASE WHEN count(*) = count(item) THEN
                '[' || coalesce(string_agg(item, ',' ORDER BY n), '') || ']' END
            FROM (
                SELECT e.n, "core".canonical_json(e.value, levels - 1) AS item
                FROM json_array_elements(value) WITH ORDINALITY AS e(value, n) OFFSET 0
            ) items);
    WHEN 'string' THEN
        RETURN "core".canonical_text(value #>> '{}');
    WHEN 'number' THEN
        RETURN "core".canonical_number(btrim(value::text, blanks));
    ELSE
        RETURN btrim(value::text, blanks);
    END CASE;
END $$;

CREATE FUNCTION core.canonical_number(literal text) RETURNS text
    LANGUAGE plpgsql IMMUTABLE STRICT
    SET extra_float_digits TO '1'
    AS $_$
DECLARE
    number double precision;
BEGIN
    IF literal ~ '^-?[0-9]+$' THEN
        RETURN CASE WHEN literal = '-0' THEN '0' WHEN length(literal) < 3000 THEN literal END;
    END IF;
    number := literal;
    IF abs(number) >= 1e15 THEN
        RETURN NULL;
    END IF;
    RETURN number::text || CASE WHEN number::text ~ '[.e]' THEN '' ELSE '.0' END;
END $_$;

CREATE FUNCTION core.canonical_text(value text) RETURNS text
    LANGUAGE sql IMMUTABLE STRICT
    AS $$
    SELECT '"' || coalesce(string_agg(
        CASE
            WHEN c = '"' OR code = 92 THEN chr(92) || c
            WHEN code BETWEEN 32 AND 126 THEN c
            WHEN code BETWEEN 8 AND 13 AND code <> 11 THEN chr(92) || substr('btn_fr', code - 7, 1)
            WHEN code < 65536 THEN chr(92) || 'u' || lpad(to_hex(code), 4, '0')
            ELSE chr(92) || 'u' || to_hex(55296 + (code - 65536) / 1024)
                || chr(92) || 'u' || to_hex(56320 + (code - 65536) % 1024)
        END, '' ORDER BY n), '') || '"'
    FROM (
        SELECT c, n, ascii(c) AS code FROM string_to_table(value, NULL) WITH ORDINALITY AS characters(c, n)
    ) codes
$$;

CREATE FUNCTION core.celery_time(moment timestamp with time zone) RETURNS text
    LANGUAGE sql STABLE
    AS $$
    SELECT to_char(moment AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"+00:00"')
$$;

CREATE FUNCTION core.charge_rate(_service text, _name text, _spacing double precision, _debt double precision, _since timestamp with time zone) RETURNS boolean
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
    UPDATE "core".limit_keys SET charged_at = _now, paid_at = greatest(paid_at, _now) + _spacing * interval '1 s',
        arrived_at = coalesce(_since, now())
    WHERE ctid = (SELECT ctid FROM "core".limit_keys WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1) AND spacing = _spacing AND paid_at <= _now + _debt * interval '1 s'
        AND (greatest(held_until, promised_until, reserved_until) > now()) IS NOT TRUE
        AND NOT EXISTS (SELECT FROM "core".limit_overrides WHERE service = _service AND name = _name);
    RETURN FOUND AND set_config('synchronous_commit', 'off', true) IS NOT NULL;
END $$;

CREATE FUNCTION core.check_fence() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET enable_seqscan TO 'off'
    AS $$
DECLARE
    _open text := current_setting('harness.open_jobs', true);
    _ text;
    _callers text;
    _row tid;
BEGIN
    IF _open IS NULL THEN  -- no job has run on this connection, as on a subscriber
        RETURN NULL;
    ELSIF _open = '0' THEN
        _ := set_config('harness.open_jobs', '', true);
        RETURN NULL;
    END IF;
    IF NEW.processed_at <> now() THEN RETURN NULL; ELSIF current_setting('transaction_read_only')::boolean THEN
        -- A function has fired it, so this is no COMMIT. Until the block is rolled back, another one is only detected.
        GET DIAGNOSTICS _callers = PG_CONTEXT;
        IF strpos(_callers, chr(10)) > 0 THEN
            RETURN NULL;
        END IF;
    END IF;
    -- SET CONSTRAINTS ... IMMEDIATE fires this trigger too. Only then does another row fire it again at once.
    _ := set_config('harness.open_jobs', '0', true);
    INSERT INTO "core".tripwires DEFAULT VALUES RETURNING ctid INTO _row;
    IF current_setting('harness.open_jobs') = '0' THEN
        RAISE invalid_transaction_termination USING MESSAGE = 'only the harness may commit the transaction of a job';
    END IF;
    DELETE FROM "core".tripwires WHERE ctid = _row;
    SET CONSTRAINTS "core".tripwire DEFERRED;
    PERFORM "core".set_tripwire();
    _ := set_config('harness.open_jobs', _open, true);
    RETURN NULL;
END $$;

CREATE FUNCTION core.check_tripwire() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET enable_seqscan TO 'off'
    AS $$
DECLARE
    _open text := current_setting('harness.open_jobs', true);
    _ text;
    _callers text;
    _row tid;
BEGIN
    IF _open IS NULL THEN  -- no job has run on this connection, as on a subscriber
        RETURN NULL;
    ELSIF _open = '0' THEN
        _ := set_config('harness.open_jobs', '', true);
        RETURN NULL;
    END IF;
    IF current_setting('transaction_read_only')::boolean THEN
        -- A function has fired it, so this is no COMMIT. Until the block is rolled back, another one is only detected.
        GET DIAGNOSTICS _callers = PG_CONTEXT;
        IF strpos(_callers, chr(10)) > 0 THEN
            RETURN NULL;
        END IF;
    END IF;
    -- SET CONSTRAINTS ... IMMEDIATE fires this trigger too. Only then does another row fire it again at once.
    _ := set_config('harness.open_jobs', '0', true);
    INSERT INTO "core".tripwires DEFAULT VALUES RETURNING ctid INTO _row;
    IF current_setting('harness.open_jobs') = '0' THEN
        RAISE invalid_transaction_termination USING MESSAGE = 'only the harness may commit the transaction of a job';
    END IF;
    DELETE FROM "core".tripwires WHERE ctid = _row;
    SET CONSTRAINTS "core".tripwire DEFERRED;
    PERFORM "core".set_tripwire();
    _ := set_config('harness.open_jobs', _open, true);
    RETURN NULL;
END $$;

CREATE FUNCTION core.claim_job(_job_id text, _consumer text, _generation bigint, _digest bytea, _result bytea, _remember double precision, _wait text, _idle text, _handler_wait text) RETURNS TABLE(result bytea, id bigint, service text, task text, body bytea, content_type text, content_encoding text, headers bytea, properties bytea, queue text, digest bytea, ordering_key text, sequence bigint, tenant text, priority smallint, correlation_id text, attempts integer, deliveries integer, dispatches integer, failures jsonb, letter_id bigint, created_at timestamp with time zone, available_at timestamp with time zone)
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET enable_sort TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
#variable_conflict use_column
DECLARE
    _ text;
BEGIN
    _ := set_config('lock_timeout', _wait, true);
    _ := set_config('idle_in_transaction_session_timeout', _idle, true);
    _ := set_config('client_connection_check_interval', '2000', true);
    INSERT INTO "core".processed_jobs AS fence (job_id, consumer, state, digest, result, remember)
    VALUES (_job_id, _consumer, 'done', _digest, _result, _remember)
    ON CONFLICT (job_id, consumer) DO UPDATE
    SET state = 'done', processed_at = now(), digest = coalesce(fence.digest, _digest),
        remember = coalesce(nullif(_remember, 0), fence.remember)
    WHERE fence.state = 'waiting'
    RETURNING fence.result INTO result;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    _ := set_config('lock_timeout', _handler_wait, true);
    DELETE FROM "core".inbox WHERE generation = _generation AND id = (
        SELECT id FROM "core".inbox WHERE consumer = _consumer AND job_id BETWEEN _job_id AND _job_id
        ORDER BY job_id LIMIT 1
    ) RETURNING id, service, task, body, content_type, content_encoding, headers, properties, queue, digest, ordering_key, sequence, tenant, priority, correlation_id, attempts, deliveries, dispatches, failures, letter_id, created_at, available_at INTO id, service, task, body, content_type, content_encoding, headers, properties, queue, digest, ordering_key, sequence, tenant, priority, correlation_id, attempts, deliveries, dispatches, failures, letter_id, created_at, available_at;
    RETURN NEXT;
END $$;

CREATE FUNCTION core.claim_run(_service text, _consumer text, _task text, _job_id text, _tenant text, _worker text, _run bigint, _lease double precision, _margin double precision, _generation bigint, _digest bytea, _fence_wait text, _remember double precision) RETURNS TABLE(id bigint, service text, task text, body bytea, content_type text, content_encoding text, headers bytea, properties bytea, queue text, digest bytea, ordering_key text, sequence bigint, tenant text, priority smallint, correlation_id text, attempts integer, deliveries integer, dispatches integer, failures jsonb, letter_id bigint, created_at timestamp with time zone, available_at timestamp with time zone)
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET enable_sort TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $_$
#variable_conflict use_column
DECLARE
    _ text;
    _expiry timestamptz;
BEGIN
    _ := set_config('lock_timeout', _fence_wait, true);
    _ := set_config('client_connection_check_interval', '2000', true);
    INSERT INTO "core".processed_jobs (job_id, consumer, state, digest, remember)
    VALUES (_job_id, _consumer, 'claimed', _digest, _remember) ON CONFLICT (job_id, consumer) DO NOTHING;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    SELECT id, service, task, body, content_type, content_encoding, headers, properties, queue, digest, ordering_key, sequence, tenant, priority, correlation_id, attempts, deliveries, dispatches, failures, letter_id, created_at, available_at INTO id, service, task, body, content_type, content_encoding, headers, properties, queue, digest, ordering_key, sequence, tenant, priority, correlation_id, attempts, deliveries, dispatches, failures, letter_id, created_at, available_at FROM "core".inbox WHERE generation = _generation AND id = (
        SELECT id FROM "core".inbox WHERE consumer = _consumer AND job_id BETWEEN _job_id AND _job_id
        ORDER BY job_id LIMIT 1
    ) FOR UPDATE;
    IF NOT FOUND THEN
        EXECUTE 'DELETE FROM "core".processed_jobs WHERE job_id = $1 AND consumer = $2' USING _job_id, _consumer;
        RETURN;
    END IF;
    _expiry := clock_timestamp() + _lease * interval '1 s';
    UPDATE "core".inbox SET generation = _run, dispatches = 0, relay_error = NULL,
        available_at = _expiry + _margin * interval '1 s', leased_until = _expiry + _margin * interval '1 s'
    WHERE id = claim_run.id;
    INSERT INTO "core".holders
        (generation, name, service, consumer, job_id, task, tenant, worker, capacity, expires_at)
    VALUES (_run, 'run', _service, _consumer, _job_id, _task, _tenant, _worker, 1, _expiry) ON CONFLICT DO NOTHING;
    RETURN NEXT;
END $_$;

CREATE FUNCTION core.close_fence() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
    UPDATE "core".processed_jobs SET closed = true
    WHERE job_id = OLD.job_id AND consumer = OLD.consumer AND state = 'dead';
    RETURN NULL;
END $$;

CREATE FUNCTION core.delete_messages(_token bigint, _ids bigint[], _job_ids text[], _idle interval, OUT ids bigint[], OUT job_ids text[], OUT transaction_id bigint, OUT server_started double precision, OUT began double precision) RETURNS record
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
        DELETE FROM "core".inbox WHERE id = ANY(_ids) AND (
            lease_token = _token AND leased_until IS NOT NULL AND relay_error IS NULL AND dispatches > 0
            AND (id, job_id) IN (SELECT * FROM unnest(_ids, _job_ids))
        ) IS TRUE RETURNING id, job_id
    ) SELECT array_agg(id), array_agg(job_id) INTO ids, job_ids FROM deleted;
    transaction_id := pg_current_xact_id_if_assigned()::text;
    server_started := extract(epoch FROM pg_postmaster_start_time());
    began := extract(epoch FROM now());
END $$;

CREATE FUNCTION core.enqueue(service text, task text, queue text, args json DEFAULT '[]'::json, kwargs json DEFAULT '{}'::json, job_id text DEFAULT NULL::text, delay interval DEFAULT NULL::interval, eta timestamp with time zone DEFAULT NULL::timestamp with time zone, expires timestamp with time zone DEFAULT NULL::timestamp with time zone, priority integer DEFAULT NULL::integer, tenant text DEFAULT NULL::text, ordering_key text DEFAULT NULL::text, correlation_id text DEFAULT NULL::text, consumer text DEFAULT NULL::text) RETURNS TABLE(id text, state text)
    LANGUAGE plpgsql
    AS $$
#variable_conflict use_column
DECLARE
    the_id text := coalesce(enqueue.job_id, "core".new_job_id());
    the_consumer text := enqueue.service || '/' || coalesce(enqueue.consumer, enqueue.task);
    the_body bytea;
    the_headers jsonb;
    the_properties jsonb;
    fence "core".processed_jobs%ROWTYPE;
    known "core".inbox%ROWTYPE;
    same boolean;
BEGIN
    IF coalesce(enqueue.service, '') = '' OR coalesce(enqueue.task, '') = '' OR coalesce(enqueue.queue, '') = '' THEN
        RAISE EXCEPTION 'service, task and queue must be given' USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF the_id = '' OR length(the_id) > 255 OR the_id ~ '[[:cntrl:]]' THEN
        RAISE EXCEPTION 'job_id must be a printable text of 1 to 255 characters'
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF coalesce(json_typeof(enqueue.args), '') <> 'array' OR coalesce(json_typeof(enqueue.kwargs), '') <> 'object' THEN
        RAISE EXCEPTION 'args must be a JSON array and kwargs a JSON object' USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF enqueue.delay IS NOT NULL AND enqueue.eta IS NOT NULL THEN
        RAISE EXCEPTION 'delay and eta were both given, give one' USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF enqueue.priority NOT BETWEEN 0 AND 255 THEN
        RAISE EXCEPTION 'priority must be from 0 to 255' USING ERRCODE = 'invalid_parameter_value';
    END IF;
    enqueue.eta := CASE WHEN enqueue.eta IS NOT NULL THEN least(greatest(enqueue.eta, timestamptz '1970-01-01Z'), timestamptz '9999-01-01Z') END;
    enqueue.expires := CASE WHEN enqueue.expires IS NOT NULL THEN least(greatest(enqueue.expires, timestamptz '1970-01-01Z'), timestamptz '9999-01-01Z') END;
    IF enqueue.delay > timestamptz '9999-01-01Z' - clock_timestamp() THEN
        enqueue.eta := timestamptz '9999-01-01Z';
        enqueue.delay := NULL;
    END IF;
    the_body := convert_to(
        '[' || enqueue.args || ', ' || enqueue.kwargs
        || ', {"callbacks": null, "errbacks": null, "chain": null, "chord": null}]', 'UTF8');
    the_headers := jsonb_build_object(
        'lang', 'sql', 'task', enqueue.task, 'id', the_id, 'shadow', NULL, 'eta', NULL,
        'expires', "core".celery_time(enqueue.expires), 'group', NULL, 'group_index', NULL, 'retries', 0,
        'timelimit', jsonb_build_array(NULL, NULL), 'root_id', the_id, 'parent_id', NULL,
        'argsrepr', left(enqueue.args::text, 1024), 'kwargsrepr', left(enqueue.kwargs::text, 1024),
        'origin', 'postgresql', 'ignore_result', false, 'replaced_task_nesting', 0, 'stamped_headers', NULL,
        'stamps', jsonb_build_object(), 'harness_sent_at', "core".celery_time(clock_timestamp()));
    the_headers := the_headers || jsonb_strip_nulls(jsonb_build_object(
        'harness_tenant', enqueue.tenant, 'harness_ordering_key', enqueue.ordering_key,
        'harness_correlation_id', enqueue.correlation_id));
    the_properties := jsonb_build_object('correlation_id', the_id, 'reply_to', '', 'delivery_mode', 2)
        || jsonb_strip_nulls(jsonb_build_object('priority', enqueue.priority));

    FOR look IN 1..5 LOOP
        -- A row that a handler is at work on is seen here and not waited for.
        SELECT f.* INTO fence FROM "core".processed_jobs f WHERE f.job_id = the_id AND f.consumer = the_consumer;
        SELECT i.* INTO known FROM "core".inbox i WHERE i.consumer = the_consumer AND i.job_id = the_id;
        IF known.id IS NOT NULL OR fence.state IN ('done', 'dead') THEN
            same := known.body = the_body;
            IF same IS NOT TRUE OR fence.digest IS NOT NULL THEN
                same := "core".same_arguments(
                    coalesce(fence.digest, known.digest), known.body, known.content_type, enqueue.args, enqueue.kwargs);
            END IF;
            IF same IS NULL THEN
                RAISE EXCEPTION 'job id % of % was used before, with arguments that SQL cannot compare with these',
                        the_id, the_consumer
                    USING ERRCODE = 'feature_not_supported',
                          HINT = 'Ask harness.enqueue in Python, or use another id.';
            END IF;
            IF NOT same THEN
                RAISE EXCEPTION 'job id % of % was used before with other arguments', the_id, the_consumer
                    USING ERRCODE = 'unique_violation',
                          HINT = 'Enqueue it under another id, or leave it out if the first one stands.';
            END IF;
            RETURN QUERY SELECT the_id, CASE WHEN fence.state IN ('done', 'dead') THEN fence.state ELSE 'waiting' END;
            RETURN;
        END IF;
        IF enqueue.ordering_key IS NOT NULL THEN
            PERFORM "core".lock_key(enqueue.service, enqueue.ordering_key);
        END IF;
        INSERT INTO "core".inbox (
            service, consumer, task, job_id, body, content_type, content_encoding, headers, properties, queue,
            ordering_key, sequence, tenant, priority, correlation_id, available_at, expires_at
        ) VALUES (
            enqueue.service, the_consumer, enqueue.task, the_id, the_body, 'application/json', 'utf-8',
            convert_to(the_headers::text, 'UTF8'), convert_to(the_properties::text, 'UTF8'), enqueue.queue,
            enqueue.ordering_key,
            CASE WHEN enqueue.ordering_key IS NOT NULL THEN nextval('"core".inbox_generation') END,
            enqueue.tenant, coalesce(enqueue.priority, 0), coalesce(enqueue.correlation_id, the_id),
            coalesce(enqueue.eta, clock_timestamp() + greatest(enqueue.delay, interval '0'), now()), enqueue.expires
        ) ON CONFLICT ON CONSTRAINT inbox_consumer_job_id_key DO NOTHING;
        IF FOUND THEN
            RETURN QUERY SELECT the_id, 'enqueued'::text;
            RETURN;
        END IF;
    END LOOP;
    RETURN QUERY SELECT the_id, 'waiting'::text;
END $$;

CREATE FUNCTION core.expire_audit_message() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
BEGIN
    DELETE FROM "core".audit_messages m USING "core".audit_log a
    WHERE a.letter_id = NEW.letter_id AND NEW.details @> jsonb_build_object('audit_id', a.id)
      AND m.audit_id = a.id AND m.expires
      AND NOT EXISTS (SELECT FROM "core".dead_letters WHERE id = NEW.letter_id);
    RETURN NULL;
END $$;

CREATE FUNCTION core.finish_run(_job_id text, _consumer text, _run bigint, _result bytea, _keeps_row boolean, _skips_replay boolean) RETURNS TABLE(_letter_id bigint, _released jsonb)
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET enable_sort TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
DECLARE
    _row bigint;
BEGIN
    PERFORM FROM "core".processed_jobs WHERE job_id = _job_id AND consumer = _consumer AND state = 'claimed'
    FOR NO KEY UPDATE;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    SELECT id, letter_id INTO _row, _letter_id FROM "core".inbox WHERE generation = _run AND id = (
        SELECT id FROM "core".inbox WHERE consumer = _consumer AND job_id BETWEEN _job_id AND _job_id
        ORDER BY job_id LIMIT 1
    ) FOR UPDATE;
    IF NOT FOUND OR (_skips_replay AND _letter_id IS NOT NULL) THEN
        RETURN;
    END IF;
    UPDATE "core".processed_jobs SET state = 'done', processed_at = now(), result = _result
    WHERE job_id = _job_id AND consumer = _consumer;
    IF NOT _keeps_row THEN
        DELETE FROM "core".inbox WHERE id = _row;
    END IF;
    WITH released AS (DELETE FROM "core".holders WHERE generation = _run RETURNING name, capacity)
    SELECT jsonb_object_agg(name, capacity) INTO _released FROM released WHERE name <> 'run';
    RETURN NEXT;
END $$;

CREATE FUNCTION core.join_line(_service text, _name text, _order integer, _since timestamp with time zone) RETURNS boolean
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
DECLARE
    _key "core".limit_keys;
BEGIN
    SELECT * INTO _key FROM "core".limit_keys WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1;
    IF _key.priority_order IS DISTINCT FROM _order THEN
        UPDATE "core".limit_keys SET priority_order = _order, waiters_from = NULL WHERE ctid = (SELECT ctid FROM "core".limit_keys WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1);
        IF NOT FOUND THEN
            INSERT INTO "core".limit_keys (service, name, priority_order, waiters_from)
            VALUES (_service, _name, _order, NULL) ON CONFLICT (service, name) DO UPDATE SET priority_order = _order, waiters_from = NULL;
        END IF;
    ELSIF _since < ANY(_key.waiters_from) THEN
        UPDATE "core".limit_keys SET waiters_from = ARRAY(SELECT least(t, _since) FROM unnest(_key.waiters_from) t) WHERE ctid = (SELECT ctid FROM "core".limit_keys WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1);
        IF NOT FOUND THEN
            INSERT INTO "core".limit_keys (service, name, waiters_from)
            VALUES (_service, _name, ARRAY(SELECT least(t, _since) FROM unnest(_key.waiters_from) t)) ON CONFLICT (service, name) DO UPDATE SET waiters_from = ARRAY(SELECT least(t, _since) FROM unnest(_key.waiters_from) t);
        END IF;
    END IF;
    RETURN true;
END $$;

CREATE FUNCTION core.keep_dead_letter() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
DECLARE
    letter "core".dead_letters;
    about text;
BEGIN
    SELECT * INTO letter FROM "core".dead_letters WHERE id = NEW.letter_id;
    IF NOT FOUND THEN
        RETURN NEW;
    END IF;
    NEW.tenant := coalesce(NEW.tenant, letter.tenant);
    IF NEW.action = 'dead_lettered' THEN
        about := json_build_object(
            'task', letter.task, 'queue', letter.queue, 'content_type', letter.content_type,
            'content_encoding', letter.content_encoding, 'correlation_id', letter.correlation_id,
            'ordering_key', letter.ordering_key, 'priority', letter.priority, 'deliveries', letter.deliveries,
            'failures', letter.failures
        )::text;
        INSERT INTO "core".audit_messages (audit_id, body, headers, properties, about)
        VALUES (NEW.id, letter.body, letter.headers, letter.properties, about);
        NEW.message_sha256 := encode(sha256(
            sha256(letter.body) || sha256(letter.headers) || sha256(letter.properties)
            || sha256(convert_to(about, 'UTF8'))
        ), 'hex');
    END IF;
    RETURN NEW;
END $$;

CREATE FUNCTION core.keep_dead_letter_as_invoker() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
DECLARE
    letter "core".dead_letters;
    about text;
BEGIN
    SELECT * INTO letter FROM "core".dead_letters WHERE id = NEW.letter_id;
    IF NOT FOUND THEN
        RETURN NEW;
    END IF;
    NEW.tenant := coalesce(NEW.tenant, letter.tenant);
    IF NEW.action = 'dead_lettered' THEN
        about := json_build_object(
            'task', letter.task, 'queue', letter.queue, 'content_type', letter.content_type,
            'content_encoding', letter.content_encoding, 'correlation_id', letter.correlation_id,
            'ordering_key', letter.ordering_key, 'priority', letter.priority, 'deliveries', letter.deliveries,
            'failures', letter.failures
        )::text;
        INSERT INTO "core".audit_messages (audit_id, body, headers, properties, about)
        VALUES (NEW.id, letter.body, letter.headers, letter.properties, about);
        NEW.message_sha256 := encode(sha256(
            sha256(letter.body) || sha256(letter.headers) || sha256(letter.properties)
            || sha256(convert_to(about, 'UTF8'))
        ), 'hex');
    END IF;
    RETURN NEW;
END $$;

CREATE FUNCTION core.keep_remembered() RETURNS trigger
    LANGUAGE plpgsql
    AS $$ BEGIN RETURN NULL; END $$;

-- Waiting jobs: retries, replays, and scheduled, enqueued or received jobs. The relay publishes due rows. A row is deleted when its job is done or dead.
CREATE TABLE core.inbox (
    id bigint NOT NULL,  -- Row ID.
    service text NOT NULL,  -- The owning service.
    consumer text NOT NULL,  -- The scope of the job ID.
    task text NOT NULL,  -- The task name.
    job_id text NOT NULL,  -- The Celery task ID.
    body bytea NOT NULL,  -- The exact message body.
    content_type text,  -- The body's MIME type.
    content_encoding text,  -- The body's encoding.
    headers bytea NOT NULL,  -- The headers, losslessly encoded.
    properties bytea NOT NULL,  -- The properties, losslessly encoded.
    queue text NOT NULL,  -- The queue to publish to.
    ordering_key text,  -- Jobs with the same key run one after another.
    sequence bigint,  -- The position within the ordering key.
    tenant text,  -- The job's tenant.
    priority smallint DEFAULT 0 NOT NULL,  -- The message's priority.
    correlation_id text,  -- Links the job to its originating request.
    digest bytea,  -- A hash of the arguments, to detect conflicts.
    xid xid8 DEFAULT pg_current_xact_id() NOT NULL,  -- The transaction that wrote the row.
    available_at timestamp with time zone DEFAULT now() NOT NULL,  -- When the job is due.
    expires_at timestamp with time zone,  -- When the job expires.
    attempts integer DEFAULT 0 NOT NULL,  -- Attempts that have failed.
    deliveries integer DEFAULT 0 NOT NULL,  -- Deliveries since the last outcome; at `harness_max_deliveries` the job is dead (`crashed`).
    dispatches integer DEFAULT 0 NOT NULL,  -- How often the relay has sent the row since it became due.
    generation bigint DEFAULT 0 NOT NULL,  -- Distinguishes current deliveries from those of an earlier retry or replay.
    leased_until timestamp with time zone,  -- The relay skips the row until then.
    failures jsonb DEFAULT '[]'::jsonb NOT NULL,  -- Every failure so far: kind, error, traceback, time, attempt, worker.
    letter_id bigint,  -- The dead letter being replayed.
    relay_error text,  -- Why the row was not published, such as `waits for its turn`.
    created_at timestamp with time zone DEFAULT now() NOT NULL,  -- When the job began to wait.
    lease_token bigint,  -- With `harness://`: the worker that leased the row last.
    sender text,  -- The open transaction that sent the job, while the job waits for its end.
    sender_until timestamp with time zone,  -- When that wait ends in any case.
    CONSTRAINT inbox_counts_check CHECK (((attempts >= 0) AND (deliveries >= 0) AND (dispatches >= 0)))
);

CREATE FUNCTION core.lease_rows(_service text, _shares json, _limit integer, _bytes bigint, _token bigint, _lease double precision, _longest double precision) RETURNS TABLE(read_id bigint, share integer, due timestamp with time zone, turn text, former_error text, leased core.inbox)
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
    LOCK TABLE "core".inbox IN ROW EXCLUSIVE MODE;
    IF EXISTS (
        SELECT FROM "core".pauses WHERE service = split_part(_service, '/', 1) AND (until IS NULL OR until > now())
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
            FROM "core".inbox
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
        UPDATE "core".inbox i SET
            leased_until = clock_timestamp()
                + least(_lease * power(2, least(dispatches, 30)), _longest) * interval '1 s',
            relay_error = NULL, lease_token = _token, dispatches = dispatches + 1,
            deliveries = deliveries + (dispatches = 0 AND strpos(_service, '/') = 0)::int
        WHERE id = ANY(ARRAY(SELECT id FROM judged WHERE turn = 'go' AND before < _bytes))
        RETURNING id, i AS whole
    )
    SELECT id, share, due, turn, relay_error, whole FROM judged LEFT JOIN updated USING (id);
END $$;

CREATE FUNCTION core.lock_key(service text, ordering_key text) RETURNS void
    LANGUAGE plpgsql
    AS $$
DECLARE
    hashed CONSTANT text := 'core.inbox:' || service || '/';
    every CONSTANT bigint := (hashtextextended(hashed, 0) >> 41 & 8388607) + 1;
    key bigint := (hashtextextended(hashed || ordering_key, 0) >> 41 & 8388607) + 1;
    taken CONSTANT bigint[] := coalesce(nullif(current_setting('harness.key_locks', true), ''), '{}');
BEGIN
    IF NOT taken && ARRAY[key, every] THEN
        IF cardinality(taken) >= current_setting('max_locks_per_transaction')::int THEN
            key := every;
        END IF;
        PERFORM pg_try_advisory_xact_lock_shared(
            key << 40 | (nextval('"core".inbox_generation') & 1099511627775));
        PERFORM set_config('harness.key_locks', (taken || key)::text, true);
    END IF;
END $$;

CREATE FUNCTION core.new_job_id() RETURNS text
    LANGUAGE sql
    AS $$
    SELECT encode(set_byte(bytes, 6, (get_byte(bytes, 6) & 15) | 112), 'hex')::uuid::text
    FROM overlay(
        uuid_send(gen_random_uuid())
        PLACING substring(int8send(floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint) FROM 3) FROM 1 FOR 6
    ) AS bytes
$$;

CREATE FUNCTION core.note_dead_letter() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
BEGIN
    IF TG_OP = 'TRUNCATE' THEN
        DELETE FROM "core".dead_letter_changes;
        UPDATE "core".cause_tenants SET pending = 0, failed_again = 0, surfaced = 0, replaying = 0, resolved = 0, discarded = 0;
        RETURN NULL;
    END IF;
    IF TG_OP <> 'INSERT' THEN INSERT INTO "core".dead_letter_changes
    (service, consumer, task, reason, fingerprint, error_type, tenant, state, surfaced, change, letter_id, died, at)

SELECT OLD.service, OLD.consumer, OLD.task, OLD.reason, OLD.fingerprint, OLD.error_type,
    coalesce(OLD.tenant, ''),
    CASE WHEN OLD.status = 'discarded' THEN 'discarded' WHEN OLD.resolved_at IS NOT NULL THEN 'resolved'
        WHEN OLD.status = 'replayed' THEN 'replaying' WHEN OLD.replays > 0 THEN 'failed_again' ELSE 'pending' END,
    OLD.surfaced IS NOT NULL
, -1, OLD.id, false, now(); END IF;
    IF TG_OP <> 'DELETE' THEN INSERT INTO "core".dead_letter_changes
    (service, consumer, task, reason, fingerprint, error_type, tenant, state, surfaced, change, letter_id, died, at)

SELECT NEW.service, NEW.consumer, NEW.task, NEW.reason, NEW.fingerprint, NEW.error_type,
    coalesce(NEW.tenant, ''),
    CASE WHEN NEW.status = 'discarded' THEN 'discarded' WHEN NEW.resolved_at IS NOT NULL THEN 'resolved'
        WHEN NEW.status = 'replayed' THEN 'replaying' WHEN NEW.replays > 0 THEN 'failed_again' ELSE 'pending' END,
    NEW.surfaced IS NOT NULL
, 1, NEW.id, TG_OP = 'INSERT' OR OLD.status = 'replayed' AND NEW.status = 'pending_review', now(); END IF;
    RETURN NULL;
END $$;

CREATE FUNCTION core.note_dead_letter_as_invoker() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
BEGIN
    IF TG_OP = 'TRUNCATE' THEN
        DELETE FROM "core".dead_letter_changes;
        UPDATE "core".cause_tenants SET pending = 0, failed_again = 0, surfaced = 0, replaying = 0, resolved = 0, discarded = 0;
        RETURN NULL;
    END IF;
    IF TG_OP <> 'INSERT' THEN INSERT INTO "core".dead_letter_changes
    (service, consumer, task, reason, fingerprint, error_type, tenant, state, surfaced, change, letter_id, died, at)

SELECT OLD.service, OLD.consumer, OLD.task, OLD.reason, OLD.fingerprint, OLD.error_type,
    coalesce(OLD.tenant, ''),
    CASE WHEN OLD.status = 'discarded' THEN 'discarded' WHEN OLD.resolved_at IS NOT NULL THEN 'resolved'
        WHEN OLD.status = 'replayed' THEN 'replaying' WHEN OLD.replays > 0 THEN 'failed_again' ELSE 'pending' END,
    OLD.surfaced IS NOT NULL
, -1, OLD.id, false, now(); END IF;
    IF TG_OP <> 'DELETE' THEN INSERT INTO "core".dead_letter_changes
    (service, consumer, task, reason, fingerprint, error_type, tenant, state, surfaced, change, letter_id, died, at)

SELECT NEW.service, NEW.consumer, NEW.task, NEW.reason, NEW.fingerprint, NEW.error_type,
    coalesce(NEW.tenant, ''),
    CASE WHEN NEW.status = 'discarded' THEN 'discarded' WHEN NEW.resolved_at IS NOT NULL THEN 'resolved'
        WHEN NEW.status = 'replayed' THEN 'replaying' WHEN NEW.replays > 0 THEN 'failed_again' ELSE 'pending' END,
    NEW.surfaced IS NOT NULL
, 1, NEW.id, TG_OP = 'INSERT' OR OLD.status = 'replayed' AND NEW.status = 'pending_review', now(); END IF;
    RETURN NULL;
END $$;

CREATE FUNCTION core.open_senders(_names text[]) RETURNS text[]
    LANGUAGE plpgsql STABLE
    AS $$
DECLARE
    _server text := extract(epoch FROM pg_postmaster_start_time());
    _open text[] := '{}';
    _name text;
    _part text[];
    _key bigint;
    _locks bigint[];
BEGIN
    FOREACH _name IN ARRAY _names LOOP
        _part := string_to_array(_name, '/');
        CONTINUE WHEN _part[1] <> _server;
        CONTINUE WHEN _part[2] = 'xid' AND pg_visible_in_snapshot(_part[3]::xid8, pg_current_snapshot());
        IF _locks IS NULL THEN
            _locks := ARRAY(
                SELECT (classid::bigint - 1785000000) << 32 | objid::bigint FROM pg_locks
                WHERE locktype = 'advisory' AND objsubid = 2 AND classid BETWEEN 1785000000 AND 1785500000
            );
        END IF;
        _key := _part[3]::bigint % 2147483648;
        CONTINUE WHEN ARRAY[_part[4]::bigint << 32 | _key, 500000::bigint << 32 | _key] && _locks;
        -- A snapshot that lasts may be older than the release of a lock.
        CONTINUE WHEN _part[2] = 'lock' AND _part[3]::bigint <> ALL(_locks)
            AND current_setting('transaction_isolation') = 'read committed';
        _open := _open || _name;
    END LOOP;
    RETURN _open;
END $$;

CREATE FUNCTION core.pass_slot(_name text, _slots integer, _previous bigint, _run bigint, _job_id text, _tenant text, _lease double precision, _since timestamp with time zone) RETURNS boolean
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
DECLARE
    _line text := 'limit:' || _name;
    _service text := (SELECT service FROM "core".holders WHERE generation = _previous LIMIT 1);
    _key "core".limit_keys;
BEGIN
    IF pg_try_advisory_xact_lock_shared(hashtextextended(_service || '/bookmark:' || _name, 0)) IS NOT TRUE THEN
        RETURN false;
    END IF;
    SELECT * INTO _key FROM "core".limit_keys WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1;
    UPDATE "core".holders SET generation = _run, job_id = _job_id, tenant = _tenant, capacity = _slots,
        acquired_at = greatest(now(), _key.holders_from), expires_at = clock_timestamp() + _lease * interval '1 s',
        arrived_at = coalesce(_since, now())
    WHERE generation = _previous AND substr(name, 7) = _name AND _key.woken IS NULL
        AND (greatest(_key.held_until, _key.promised_until, _key.reserved_until) > now()) IS NOT TRUE
        AND (SELECT count(*) FROM (
    (SELECT generation, arrived_at FROM "core".holders WHERE service = _service AND name = 'limit:' || _name
        AND acquired_at >= coalesce(_key.holders_from, '-infinity') ORDER BY acquired_at)
    UNION ALL
    SELECT h.* FROM unnest(_key.older_holders) run, LATERAL (
        SELECT generation, arrived_at FROM "core".holders
        WHERE generation = run AND substr(name, 1) = 'limit:' || _name AND (acquired_at < _key.holders_from) IS TRUE
        OFFSET 0
    ) h
) holder) <= _slots AND NOT ((
    SELECT true FROM "core".inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ') AND relay_error = 'waits for: ' || _line AND created_at >= coalesce((SELECT min(t) FROM unnest(_key.waiters_from) t), '-infinity')
    ORDER BY created_at LIMIT 1
) IS NOT NULL)
        AND (SELECT true FROM "core".limit_overrides WHERE service = _service AND name = _name) IS NULL;
    RETURN FOUND AND set_config('synchronous_commit', 'off', true) IS NOT NULL;
END $$;

CREATE FUNCTION core.queue_depth(service text, queue text, most integer DEFAULT 10000) RETURNS bigint
    LANGUAGE sql STABLE
    AS $$
    SELECT count(*) FROM (
        SELECT FROM "core".inbox i
        WHERE i.service IN (queue_depth.service, queue_depth.service || '/outbox')
            AND i.queue IN (queue_depth.queue, '(exchange)') AND coalesce(i.leased_until, i.available_at) <= now()
        UNION ALL
        SELECT FROM "core".inbox i
        WHERE i.service IN (queue_depth.service, queue_depth.service || '/outbox')
            AND i.queue = queue_depth.queue AND i.leased_until > now() AND i.relay_error IS NULL
        LIMIT most
    ) messages
$$;

CREATE FUNCTION core.reject_state() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
    RAISE check_violation USING MESSAGE = quote_literal(NEW.state) || ' is not a state of a fence';
END $$;

CREATE FUNCTION core.release_leases(_service text, _run bigint, _only text, _asked jsonb) RETURNS jsonb
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
DECLARE
    _ text := set_config('synchronous_commit', 'off', true);
    _name text;
    _line text;
    _key record;
    _capacity integer;
BEGIN
    FOR _line, _capacity IN
        DELETE FROM "core".holders WHERE generation = _run AND name = coalesce(_only, name) RETURNING name, capacity
    LOOP
        _asked := jsonb_build_object(_line, _capacity) || _asked;
    END LOOP;
    FOR _line IN SELECT jsonb_object_keys(_asked) LOOP
        _name := substring(_line FROM '^limit:(.*)');
        IF _name IS NULL THEN  -- a role that uses no limits need not be allowed to read their keys
            PERFORM FROM "core".inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ') AND relay_error = 'waits for: ' || _line AND available_at <= now() ORDER BY created_at LIMIT 1;
        ELSE
            SELECT waiters_from INTO _key FROM "core".limit_keys WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1;
            PERFORM WHERE (
    SELECT true FROM "core".inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ') AND relay_error = 'waits for: ' || _line AND created_at >= coalesce((SELECT min(t) FROM unnest(_key.waiters_from) t), '-infinity')
    ORDER BY created_at LIMIT 1
) IS NOT NULL;
        END IF;
        IF NOT FOUND THEN
            _asked := _asked - _line;
        END IF;
    END LOOP;
    RETURN nullif(_asked, jsonb_build_object());
END $$;

CREATE FUNCTION core.same_arguments(known bytea, body bytea, content_type text, args json, kwargs json) RETURNS boolean
    LANGUAGE plpgsql STABLE
    AS $$
DECLARE
    mine bytea := "core".arguments_digest(args, kwargs);
    message json;
BEGIN
    IF known IS NOT NULL AND mine IS NOT NULL THEN
        RETURN known = mine;
    END IF;
    IF body IS NULL THEN
        RETURN CASE WHEN known IS NULL THEN true END;
    END IF;
    IF content_type IS DISTINCT FROM 'application/json' THEN
        RETURN false;
    END IF;
    message := convert_from(body, 'UTF8')::json;
    known := coalesce(known, "core".arguments_digest(message -> 0, message -> 1));
    RETURN coalesce(known = mine, (message -> 0)::text = args::text AND (message -> 1)::text = kwargs::text);
EXCEPTION WHEN data_exception THEN
    RETURN false;
END $$;

CREATE FUNCTION core.search_lanes(_services text[], _starts timestamp with time zone[], _horizon interval) RETURNS TABLE(priority integer[], consumer text[], queue integer[], tenant text[], due timestamp with time zone[], truncated boolean, now timestamp with time zone, cost bigint, next_due double precision)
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
    _by_time oid := to_regclass('"core".inbox_due_idx');
    _inbox oid := to_regclass('"core".inbox');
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
            _most := greatest(_most, pg_relation_size(to_regclass('"core".inbox_routes_idx')) / 8192);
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
                FROM "core".inbox
                WHERE _start IS NULL AND service = _service AND coalesce(leased_until, available_at) <= now()
                ORDER BY coalesce(leased_until, available_at) LIMIT _most
            ) UNION ALL (
                SELECT priority, consumer, queue, tenant, coalesce(leased_until, available_at) FROM "core".inbox
                WHERE _start IS NOT NULL AND service = _service
                AND coalesce(leased_until, available_at) BETWEEN _start AND now()
                ORDER BY coalesce(leased_until, available_at) DESC LIMIT _most
            )) few GROUP BY 1, 2, 3, 4
        ) lanes;
        cost := cost + 10 * pg_stat_get_xact_blocks_fetched(_inbox)
            + coalesce(pg_stat_get_xact_tuples_returned(_by_time) + 10 * pg_stat_get_xact_blocks_fetched(_by_time), 0);
        SELECT extract(epoch FROM coalesce(leased_until, available_at) - now()) INTO next_due FROM "core".inbox
        WHERE service = _service AND coalesce(leased_until, available_at) > now()
        AND coalesce(leased_until, available_at) < now() + _horizon
        ORDER BY coalesce(leased_until, available_at) LIMIT 1;
        RETURN NEXT;
    END LOOP;
END $$;

CREATE FUNCTION core.send_rows(_rows json, _idle interval) RETURNS text[]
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
        INSERT INTO "core".inbox (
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
            SELECT true FROM "core".inbox i WHERE i.consumer = n.consumer AND i.job_id BETWEEN n.job_id AND n.job_id
            ORDER BY i.job_id LIMIT 1
        ) IS NULL AND (
            SELECT f.state IN ('done', 'dead') FROM "core".processed_jobs f
            WHERE f.job_id = n.job_id AND f.consumer = n.consumer
        ) IS NOT TRUE
        ON CONFLICT (consumer, job_id) DO NOTHING RETURNING service, consumer, job_id
    ) SELECT array_agg(ARRAY[job_id, consumer]) INTO _new FROM added WHERE strpos(service, '/') = 0;
    RETURN _new;
END $$;

CREATE FUNCTION core.set_tripwire() RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET enable_seqscan TO 'off'
    AS $$
DECLARE
    _open integer := nullif(current_setting('harness.open_jobs', true), '');
    _ text := set_config('harness.open_jobs', (coalesce(_open, 0) + 1)::text, true);
    _row tid;
BEGIN
    IF _open IS NULL THEN
        INSERT INTO "core".tripwires DEFAULT VALUES RETURNING ctid INTO _row;
        DELETE FROM "core".tripwires WHERE ctid = _row;
    END IF;
END $$;

CREATE FUNCTION core.start_enqueued_job(_job_id text, _consumer text, _digest bytea, _result bytea, _remember double precision, _wait text, _idle text, _handler_wait text) RETURNS text
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET enable_sort TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $_$
DECLARE
    _xid text := "core".start_job(_job_id, _consumer, _digest, _result, _remember, _wait, _idle, _handler_wait);
BEGIN
    IF _xid IS NULL THEN
        RETURN NULL;
    END IF;
    DELETE FROM "core".inbox WHERE ctid = (
        SELECT ctid FROM "core".inbox WHERE consumer = _consumer AND job_id BETWEEN _job_id AND _job_id
        ORDER BY job_id LIMIT 1
    ) AND generation = 0 AND attempts = 0 AND deliveries <= 1 AND letter_id IS NULL AND failures = '[]';
    IF FOUND THEN
        RETURN _xid;
    END IF;
    EXECUTE 'UPDATE "core".processed_jobs SET state = $3 WHERE job_id = $1 AND consumer = $2'
    USING _job_id, _consumer, 'waiting';
    PERFORM set_config('harness.open_jobs', '0', true);
    RETURN NULL;
END $_$;

CREATE FUNCTION core.start_job(_job_id text, _consumer text, _digest bytea, _result bytea, _remember double precision, _wait text, _idle text, _handler_wait text) RETURNS text
    LANGUAGE plpgsql
    AS $$
DECLARE
    _ text;
BEGIN
    _ := set_config('lock_timeout', _wait, true);
    _ := set_config('idle_in_transaction_session_timeout', _idle, true);
    _ := set_config('client_connection_check_interval', '2000', true);
    _ := set_config('harness.open_jobs', '1', true);
    INSERT INTO "core".processed_jobs (job_id, consumer, state, digest, result, remember, closed)
    VALUES (_job_id, _consumer, 'done', _digest, _result, _remember, false) ON CONFLICT (job_id, consumer) DO NOTHING;
    IF NOT FOUND THEN
        _ := set_config('harness.open_jobs', '', true);
        RETURN NULL;
    END IF;
    _ := set_config('lock_timeout', _handler_wait, true);
    RETURN pg_current_xact_id();
END $$;

CREATE FUNCTION core.start_messages(_token bigint, _ids bigint[], _job_ids text[], _idle interval, _copies json, _timeout double precision, _finished text[], OUT finished text[], OUT ids bigint[], OUT job_ids text[], OUT transaction_id bigint, OUT server_started double precision, OUT began double precision) RETURNS record
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
BEGIN
    LOCK "core".tracked_runs IN ROW EXCLUSIVE MODE NOWAIT;
    -- IS TRUE keeps the planner to the primary key, whatever the statistics say about rows in flight.
    INSERT INTO "core".tracked_runs (
        id, service, worker, task, job_id, attempt, letter_id, leased_until,
        queue, body, headers, properties, content_type, content_encoding
    )
    SELECT id, service, worker, task, job_id, attempt, letter_id, now() + make_interval(secs => _timeout),
        queue, body, headers, properties, content_type, content_encoding
    FROM json_to_recordset(_copies) copies (
        row_id bigint, row_job_id text,
        id text, service text, worker text, task text, job_id text, attempt int, letter_id bigint
    ), LATERAL (
        SELECT queue, body, headers, properties, content_type, content_encoding FROM "core".inbox
        WHERE id = row_id AND (
            job_id = row_job_id AND lease_token = _token AND leased_until IS NOT NULL AND relay_error IS NULL
        ) IS TRUE FOR UPDATE
    ) message
    ON CONFLICT DO NOTHING;
    WITH deleted AS (
        DELETE FROM "core".tracked_runs
        WHERE id = ANY(ARRAY(SELECT id FROM "core".tracked_runs WHERE id = ANY(_finished) FOR UPDATE SKIP LOCKED))
        RETURNING id
    ) SELECT ARRAY(SELECT id FROM deleted) INTO finished;
    SELECT * INTO ids, job_ids, transaction_id, server_started, began
    FROM "core".delete_messages(_token, _ids, _job_ids, _idle);
END $$;

CREATE FUNCTION core.start_run(_service text, _consumer text, _task text, _job_id text, _digest bytea, _ordering_key text, _sequence bigint, _tenant text, _priority integer, _correlation_id text, _body bytea, _content_type text, _content_encoding text, _headers bytea, _properties bytea, _queue text, _run bigint, _worker text, _lease double precision, _margin double precision, _fence_wait text, _remember double precision) RETURNS boolean
    LANGUAGE plpgsql
    AS $_$
DECLARE
    _ text;
    _expiry timestamptz;
BEGIN
    IF _fence_wait IS NOT NULL THEN
        _ := set_config('lock_timeout', _fence_wait, true);
        _ := set_config('client_connection_check_interval', '2000', true);
        INSERT INTO "core".processed_jobs (job_id, consumer, state, digest, remember)
        VALUES (_job_id, _consumer, 'claimed', _digest, _remember) ON CONFLICT (job_id, consumer) DO NOTHING;
        IF NOT FOUND THEN
            RETURN false;
        END IF;
    END IF;
    _expiry := clock_timestamp() + _lease * interval '1 s';
    INSERT INTO "core".inbox (
        service, consumer, task, job_id, digest, ordering_key, sequence, tenant, priority, correlation_id, body,
        content_type, content_encoding, headers, properties, queue, generation, deliveries, available_at, leased_until
    ) VALUES (
        _service, _consumer, _task, _job_id, _digest, _ordering_key, _sequence, _tenant, _priority, _correlation_id,
        _body, _content_type, _content_encoding, _headers, _properties, _queue, _run, 1,
        _expiry + _margin * interval '1 s', _expiry + _margin * interval '1 s'
    ) ON CONFLICT (consumer, job_id) DO NOTHING;
    IF NOT FOUND THEN
        IF _fence_wait IS NOT NULL THEN
            EXECUTE 'DELETE FROM "core".processed_jobs WHERE job_id = $1 AND consumer = $2' USING _job_id, _consumer;
        END IF;
        RETURN false;
    END IF;
    INSERT INTO "core".holders
        (generation, name, service, consumer, job_id, task, tenant, worker, capacity, expires_at)
    VALUES (_run, 'run', _service, _consumer, _job_id, _task, _tenant, _worker, 1, _expiry);
    RETURN true;
END $_$;

CREATE FUNCTION core.take_limits(_service text, _consumer text, _job_id text, _task text, _tenant text, _worker text, _run bigint, _lease double precision, _queue text, _since timestamp with time zone, _patience double precision, _is_alone boolean, _is_frozen boolean, _previous bigint, _names text[], INOUT _slots integer[], _spacings double precision[], _bursts integer[], OUT _waits_for text, OUT _is_overtaken boolean, OUT _delay double precision, OUT _debts double precision[], OUT _released jsonb) RETURNS record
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
    _key "core".limit_keys;
    _keys "core".limit_keys[];
    _other "core".limit_keys;
    _override "core".limit_overrides;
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
        FOR _line, _running IN DELETE FROM "core".holders WHERE generation = _previous RETURNING name, capacity LOOP
            -- This job takes a slot of its own key again, or wakes the waiters when it is refused.
            _name := substr(_line, 7);
            CONTINUE WHEN _name = ANY(_names);
            SELECT * INTO _key FROM "core".limit_keys WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1;
            IF (
    SELECT true FROM "core".inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ') AND relay_error = 'waits for: ' || _line AND created_at >= coalesce((SELECT min(t) FROM unnest(_key.waiters_from) t), '-infinity')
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
        SELECT * INTO _override FROM "core".limit_overrides WHERE service = _service AND name = _name;
        IF FOUND THEN
            _slots[n] := coalesce(_override.concurrency, _slots[n]);
            _spacings[n] := coalesce(_override.spacing, _spacings[n]);
            _bursts[n] := coalesce(_override.burst, _bursts[n]);
        END IF;
        SELECT * INTO _key FROM "core".limit_keys WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1;
        _entries := pg_stat_get_xact_tuples_returned('"core".holders_acquired_idx'::regclass) + pg_stat_get_xact_tuples_returned('"core".inbox_waiters_idx'::regclass) + pg_stat_get_xact_tuples_returned('"core".inbox_ranked_waiters_idx'::regclass);
        _rank := 0;
        IF _key.priority_order IS NOT NULL OR _key.woken IS NOT NULL THEN
            SELECT id, CASE _key.priority_order WHEN 1 THEN least(greatest(priority, 0), 9) WHEN -1 THEN 9 - least(greatest(priority, 0), 9) ELSE 0 END INTO _row, _rank FROM "core".inbox
            WHERE consumer = _consumer AND job_id BETWEEN _job_id AND _job_id ORDER BY job_id LIMIT 1;
            _rank := coalesce(_rank, 9);  -- a job gets its rank by joining the line
        END IF;
        _running := 0;
        _reserved := 0;
        _reserved_starts := 0;
        IF _key.reserved_until > _now THEN
            SELECT count(*), substring(max(relay_error) FROM '^waits for: (.*)') INTO _reserved, _awaited
            FROM "core".inbox WHERE id = _key.reserved_for AND (CASE _key.priority_order WHEN 1 THEN least(greatest(priority, 0), 9) WHEN -1 THEN 9 - least(greatest(priority, 0), 9) ELSE 0 END, created_at) < (_rank, _place)
                AND available_at <= (CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END) AND relay_error IS DISTINCT FROM 'paused';
            -- A reserved start stops the whole key, so it is kept only during a wait for a rate that is no slower.
            -- Nothing is kept during a hold.
            SELECT * INTO _other FROM "core".limit_keys
            WHERE service = _service AND name = substring(_awaited FROM '^rate:(.*)');
            _reserved := CASE WHEN _other.held_until > _now THEN 0 ELSE _reserved END;
            _reserved_starts := CASE WHEN _awaited IS NULL OR _other.spacing <= _spacings[n] THEN _reserved ELSE 0 END;
        END IF;
        _usable[n] := greatest(_slots[n] - _reserved, 0);
        IF _slots[n] > 0 AND _waits_for IS NULL THEN
            _line := 'limit:' || _name;
            IF _key.priority_order IS NULL THEN _is_behind := EXISTS (SELECT FROM (SELECT 0 AS rank) ranks, LATERAL (SELECT id, queue, created_at FROM "core".inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ') AND relay_error = 'waits for: ' || _line AND rank <= _rank AND created_at < CASE WHEN rank < _rank THEN 'infinity' ELSE _place END
    AND available_at <= (CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END) AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity') ORDER BY created_at LIMIT 100) line WHERE queue = _queue); ELSE _is_behind := EXISTS (SELECT FROM generate_series(0, 9) rank, LATERAL (
        SELECT id, queue, created_at FROM "core".inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ') AND relay_error = 'waits for: ' || _line AND rank <= _rank AND created_at < CASE WHEN rank < _rank THEN 'infinity' ELSE _place END
    AND available_at <= (CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END) AND least(greatest(priority, 0), 9) BETWEEN (4.5 + _key.priority_order * (rank - 4.5))::int AND (4.5 + _key.priority_order * (rank - 4.5))::int AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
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
        SELECT id, generation, queue, CASE _key.priority_order WHEN 1 THEN least(greatest(priority, 0), 9) WHEN -1 THEN 9 - least(greatest(priority, 0), 9) ELSE 0 END AS rank, created_at, available_at FROM "core".inbox
        WHERE id = w.key::bigint AND generation = w.value::bigint AND relay_error IS NULL
            AND available_at > now() - interval '30 s' OFFSET 0
    ) i
) woken
                    WHERE (rank, created_at) < (_rank, _place) AND (_reserved = 0 OR id <> _key.reserved_for)
                        AND (queue = _queue OR available_at > _now - interval '2 s');
                END IF;
                SELECT count(*), bool_or(arrived_at > _place) INTO _running, _is_behind FROM (
    (SELECT generation, arrived_at FROM "core".holders WHERE service = _service AND name = 'limit:' || _name
        AND acquired_at >= coalesce(_key.holders_from, '-infinity') ORDER BY acquired_at)
    UNION ALL
    SELECT h.* FROM unnest(_key.older_holders) run, LATERAL (
        SELECT generation, arrived_at FROM "core".holders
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
                IF _key.priority_order IS NULL THEN _is_behind := EXISTS (SELECT FROM (SELECT 0 AS rank) ranks, LATERAL (SELECT id, queue, created_at FROM "core".inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ') AND relay_error = 'waits for: ' || _line AND rank <= _rank AND created_at < _place AND available_at <= (CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END) AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity') ORDER BY created_at LIMIT 100) line WHERE queue = _queue); ELSE _is_behind := EXISTS (SELECT FROM generate_series(0, 9) rank, LATERAL (
        SELECT id, queue, created_at FROM "core".inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ') AND relay_error = 'waits for: ' || _line AND rank <= _rank AND created_at < _place AND available_at <= (CASE WHEN _is_frozen THEN now() ELSE clock_timestamp() END) AND least(greatest(priority, 0), 9) BETWEEN (4.5 + _key.priority_order * (rank - 4.5))::int AND (4.5 + _key.priority_order * (rank - 4.5))::int AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
        ORDER BY least(greatest(priority, 0), 9), created_at LIMIT 100
    ) line WHERE queue = _queue); END IF;
                IF _is_behind THEN
                    _waits_for := _line;
                    _is_overtaken := false;
                END IF;
            END IF;
        END IF;
        -- Move the bookmarks if those queries have read many deleted rows.
        IF pg_stat_get_xact_tuples_returned('"core".holders_acquired_idx'::regclass) + pg_stat_get_xact_tuples_returned('"core".inbox_waiters_idx'::regclass) + pg_stat_get_xact_tuples_returned('"core".inbox_ranked_waiters_idx'::regclass) - _entries > _running + 16 AND NOT _is_frozen THEN
            IF pg_try_advisory_xact_lock(hashtextextended(_service || '/bookmark:' || _name, 0)) THEN
                _key.older_holders := ARRAY(SELECT generation FROM (
    (SELECT generation, arrived_at FROM "core".holders WHERE service = _service AND name = 'limit:' || _name
        AND acquired_at >= coalesce(_key.holders_from, '-infinity') ORDER BY acquired_at)
    UNION ALL
    SELECT h.* FROM unnest(_key.older_holders) run, LATERAL (
        SELECT generation, arrived_at FROM "core".holders
        WHERE generation = run AND substr(name, 1) = 'limit:' || _name AND (acquired_at < _key.holders_from) IS TRUE
        OFFSET 0
    ) h
) holder);
                _key.holders_from := greatest(clock_timestamp(), _key.holders_from);
                _heads := array_fill(_now, ARRAY[CASE WHEN _key.priority_order IS NULL THEN 1 ELSE 10 END]);
                FOREACH _line IN ARRAY ARRAY['limit:' || _name, 'rate:' || _name] LOOP
                    IF _key.priority_order IS NULL THEN _heads := ARRAY(
    SELECT least(_heads[r + 1], (SELECT created_at FROM (SELECT 0 AS rank) ranks, LATERAL (SELECT id, queue, created_at FROM "core".inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ') AND relay_error = 'waits for: ' || _line AND true AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity') ORDER BY created_at LIMIT 1) line WHERE rank = r LIMIT 1))
    FROM generate_series(0, cardinality(_heads) - 1) r
); ELSE _heads := ARRAY(
    SELECT least(_heads[r + 1], (SELECT created_at FROM generate_series(0, 9) rank, LATERAL (
        SELECT id, queue, created_at FROM "core".inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ') AND relay_error = 'waits for: ' || _line AND true AND least(greatest(priority, 0), 9) BETWEEN (4.5 + _key.priority_order * (rank - 4.5))::int AND (4.5 + _key.priority_order * (rank - 4.5))::int AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
        ORDER BY least(greatest(priority, 0), 9), created_at LIMIT 1
    ) line WHERE rank = r LIMIT 1))
    FROM generate_series(0, cardinality(_heads) - 1) r
); END IF;
                END LOOP;
                UPDATE "core".limit_keys SET older_holders = _key.older_holders, holders_from = _key.holders_from, waiters_from = _heads WHERE ctid = (SELECT ctid FROM "core".limit_keys WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1);
        IF NOT FOUND THEN
            INSERT INTO "core".limit_keys (service, name, older_holders, holders_from, waiters_from)
            VALUES (_service, _name, _key.older_holders, _key.holders_from, _heads) ON CONFLICT (service, name) DO UPDATE SET older_holders = _key.older_holders, holders_from = _key.holders_from, waiters_from = _heads;
        END IF;
            END IF;
        END IF;
        _keys[n] := _key;
    END LOOP;
    IF _waits_for IS NOT NULL THEN
        IF _previous IS NOT NULL THEN  -- `pass_slot` may have given this job some of its slots
            DELETE FROM "core".holders WHERE generation = _run AND starts_with(name, 'limit:');
        END IF;
        _slots := _usable;
        RETURN;
    END IF;
    FOR n IN 1..cardinality(_names) LOOP
        _name := _names[n];
        _key := _keys[n];
        IF _slots[n] > 0 THEN
            INSERT INTO "core".holders (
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
            UPDATE "core".limit_keys SET charged_at = _now, paid_at = _now + _wait * interval '1 s', spacing = _spacings[n], arrived_at = coalesce(_since, now()), job_id = _job_id, tenant = _tenant WHERE ctid = (SELECT ctid FROM "core".limit_keys WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1);
        IF NOT FOUND THEN
            INSERT INTO "core".limit_keys (service, name, charged_at, paid_at, spacing, arrived_at, job_id, tenant)
            VALUES (_service, _name, _now, _now + _wait * interval '1 s', _spacings[n], coalesce(_since, now()), _job_id, _tenant) ON CONFLICT (service, name) DO UPDATE SET charged_at = _now, paid_at = _now + _wait * interval '1 s', spacing = _spacings[n], arrived_at = coalesce(_since, now()), job_id = _job_id, tenant = _tenant;
        END IF;
            -- A crash may lose a charge that is paid off before the server can be back.
            _must_survive := _must_survive OR _wait > 0.01;
        END IF;
        IF _key.woken IS NOT NULL THEN
            SELECT jsonb_object_agg(id, generation) INTO _key.woken FROM (
    SELECT i.* FROM jsonb_each_text(_key.woken) w, LATERAL (
        SELECT id, generation, queue, CASE _key.priority_order WHEN 1 THEN least(greatest(priority, 0), 9) WHEN -1 THEN 9 - least(greatest(priority, 0), 9) ELSE 0 END AS rank, created_at, available_at FROM "core".inbox
        WHERE id = w.key::bigint AND generation = w.value::bigint AND relay_error IS NULL
            AND available_at > now() - interval '30 s' OFFSET 0
    ) i
) woken WHERE id IS DISTINCT FROM _row;
            UPDATE "core".limit_keys SET woken = _key.woken WHERE ctid = (SELECT ctid FROM "core".limit_keys WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1);
        IF NOT FOUND THEN
            INSERT INTO "core".limit_keys (service, name, woken)
            VALUES (_service, _name, _key.woken) ON CONFLICT (service, name) DO UPDATE SET woken = _key.woken;
        END IF;
        END IF;
        IF _key.reserved_until > _now AND _key.reserved_since = _since THEN
            UPDATE "core".limit_keys SET reserved_until = NULL
            WHERE service = _service AND name = _name AND reserved_since = _since;
        END IF;
    END LOOP;
    IF NOT _must_survive THEN
        _ := set_config('synchronous_commit', 'off', true);
    END IF;
END $$;

CREATE FUNCTION core.trigram_keys(id bigint, content text) RETURNS bigint[]
    LANGUAGE plpgsql IMMUTABLE STRICT COST 10000 PARALLEL SAFE
    AS $$
DECLARE
    bytes bytea := convert_to(lower(content), 'UTF8');
    block bigint := (id >> 14) << 24;
BEGIN
    RETURN ARRAY(
        SELECT block | (get_byte(bytes, i) << 16) | (get_byte(bytes, i + 1) << 8) | get_byte(bytes, i + 2)
        FROM (SELECT generate_series(0, length(bytes) - 3) AS i) positions
    );
END $$;

CREATE FUNCTION core.wake_slots(_service text, _line text, _capacity integer, _most integer, _spare integer, _is_periodic boolean) RETURNS integer
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
DECLARE
    _name text := substr(_line, 7);
    _lock bigint := hashtextextended(_service || '/' || _line, 0);
    _key "core".limit_keys;
    _bookmarks timestamptz[];
    _head record;
    _room integer;
    _rows bigint[];
    _woken jsonb;
BEGIN
    IF _is_periodic THEN
        SELECT * INTO _key FROM "core".limit_keys WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1;
        IF _key.waiters_from IS NULL AND (SELECT count(*) FROM (
    (SELECT generation, arrived_at FROM "core".holders WHERE service = _service AND name = 'limit:' || _name
        AND acquired_at >= coalesce(_key.holders_from, '-infinity') ORDER BY acquired_at)
    UNION ALL
    SELECT h.* FROM unnest(_key.older_holders) run, LATERAL (
        SELECT generation, arrived_at FROM "core".holders
        WHERE generation = run AND substr(name, 1) = 'limit:' || _name AND (acquired_at < _key.holders_from) IS TRUE
        OFFSET 0
    ) h
) holder) >= _capacity THEN
            RETURN 0;
        ELSIF NOT pg_try_advisory_xact_lock(_lock) THEN
            RETURN 0;
        END IF;
    ELSE
        PERFORM pg_advisory_xact_lock(_lock);
    END IF;
    SELECT * INTO _key FROM "core".limit_keys WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1;
    IF _is_periodic THEN
        _bookmarks := _key.waiters_from;
        _key.waiters_from := NULL;
    END IF;
    IF _key.priority_order IS NULL THEN SELECT * INTO _head FROM (SELECT 0 AS rank) ranks, LATERAL (SELECT id, queue, created_at FROM "core".inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ') AND relay_error = 'waits for: ' || _line AND available_at <= clock_timestamp() AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity') ORDER BY created_at LIMIT 1) line LIMIT 1; ELSE SELECT * INTO _head FROM generate_series(0, 9) rank, LATERAL (
        SELECT id, queue, created_at FROM "core".inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ') AND relay_error = 'waits for: ' || _line AND available_at <= clock_timestamp() AND least(greatest(priority, 0), 9) BETWEEN (4.5 + _key.priority_order * (rank - 4.5))::int AND (4.5 + _key.priority_order * (rank - 4.5))::int AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
        ORDER BY least(greatest(priority, 0), 9), created_at LIMIT 1
    ) line LIMIT 1; END IF;
    IF _head.created_at < _bookmarks[_head.rank + 1] THEN
        UPDATE "core".limit_keys SET waiters_from = NULL WHERE ctid = (SELECT ctid FROM "core".limit_keys WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1);
        IF NOT FOUND THEN
            INSERT INTO "core".limit_keys (service, name, waiters_from)
            VALUES (_service, _name, NULL) ON CONFLICT (service, name) DO UPDATE SET waiters_from = NULL;
        END IF;
    ELSIF _is_periodic THEN
        _key.waiters_from := _bookmarks;
    END IF;
    _room := _capacity - (SELECT count(*) FROM (
    (SELECT generation, arrived_at FROM "core".holders WHERE service = _service AND name = 'limit:' || _name
        AND acquired_at >= coalesce(_key.holders_from, '-infinity') ORDER BY acquired_at)
    UNION ALL
    SELECT h.* FROM unnest(_key.older_holders) run, LATERAL (
        SELECT generation, arrived_at FROM "core".holders
        WHERE generation = run AND substr(name, 1) = 'limit:' || _name AND (acquired_at < _key.holders_from) IS TRUE
        OFFSET 0
    ) h
) holder);
    IF _room <= 0 OR _head.id IS NULL THEN
        RETURN 0;
    END IF;
    SELECT _room - count(*) FILTER (WHERE queue = _head.queue AND (rank, created_at) <= (_head.rank, _head.created_at)),
        jsonb_object_agg(id, generation) INTO _room, _key.woken FROM (
    SELECT i.* FROM jsonb_each_text(_key.woken) w, LATERAL (
        SELECT id, generation, queue, CASE _key.priority_order WHEN 1 THEN least(greatest(priority, 0), 9) WHEN -1 THEN 9 - least(greatest(priority, 0), 9) ELSE 0 END AS rank, created_at, available_at FROM "core".inbox
        WHERE id = w.key::bigint AND generation = w.value::bigint AND relay_error IS NULL
            AND available_at > now() - interval '30 s' OFFSET 0
    ) i
) woken;
    _room := greatest(least(_room, _most) + _spare, 0);
    IF _key.priority_order IS NULL THEN _rows := ARRAY(SELECT id FROM (SELECT 0 AS rank) ranks, LATERAL (SELECT id, queue, created_at FROM "core".inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ') AND relay_error = 'waits for: ' || _line AND available_at <= clock_timestamp() AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity') ORDER BY created_at LIMIT _room FOR UPDATE SKIP LOCKED) line LIMIT _room); ELSE _rows := ARRAY(SELECT id FROM generate_series(0, 9) rank, LATERAL (
        SELECT id, queue, created_at FROM "core".inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ') AND relay_error = 'waits for: ' || _line AND available_at <= clock_timestamp() AND least(greatest(priority, 0), 9) BETWEEN (4.5 + _key.priority_order * (rank - 4.5))::int AND (4.5 + _key.priority_order * (rank - 4.5))::int AND created_at >= coalesce(_key.waiters_from[rank + 1], '-infinity')
        ORDER BY least(greatest(priority, 0), 9), created_at LIMIT _room FOR UPDATE SKIP LOCKED
    ) line LIMIT _room); END IF;
    WITH changed AS (
        UPDATE "core".inbox SET available_at = now(), leased_until = NULL, relay_error = NULL
        WHERE id = ANY(_rows) RETURNING id, generation
    ) SELECT jsonb_object_agg(id, generation) INTO _woken FROM changed;
    IF _woken IS NOT NULL THEN
        UPDATE "core".limit_keys SET woken = coalesce(_key.woken || _woken, _woken) WHERE ctid = (SELECT ctid FROM "core".limit_keys WHERE service = _service AND name BETWEEN _name AND _name ORDER BY name DESC LIMIT 1);
        IF NOT FOUND THEN
            INSERT INTO "core".limit_keys (service, name, woken)
            VALUES (_service, _name, coalesce(_key.woken || _woken, _woken)) ON CONFLICT (service, name) DO UPDATE SET woken = coalesce(_key.woken || _woken, _woken);
        END IF;
    END IF;
    RETURN cardinality(_rows);
END $$;

-- The outbox of alert notifications, per channel.
CREATE TABLE core.alert_deliveries (
    id bigint NOT NULL,  -- Row ID.
    alert_id bigint NOT NULL,  -- The alert.
    service text NOT NULL,  -- The owning service.
    channel text NOT NULL,  -- The channel of `harness_alerts`.
    event text NOT NULL,  -- `opened`, `updated` or `closed`.
    key text DEFAULT gen_random_uuid() NOT NULL,  -- The notification's idempotency key.
    content jsonb NOT NULL,  -- The notification.
    attempts integer DEFAULT 0 NOT NULL,  -- How often it was tried.
    created_at timestamp with time zone DEFAULT now() NOT NULL,  -- When it was written.
    next_at timestamp with time zone DEFAULT now() NOT NULL,  -- When it is tried next.
    leased_until timestamp with time zone,  -- Other processes skip the row until then.
    sent_at timestamp with time zone,  -- When the channel accepted it.
    error text,  -- Why the last attempt failed.
    reference text  -- The channel's ID for the alert, such as an incident ID.
);

ALTER TABLE core.alert_deliveries ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME core.alert_deliveries_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

-- Muted alert subjects. Causes are muted in `causes`.
CREATE TABLE core.alert_mutes (
    service text NOT NULL,  -- The owning service.
    subject text NOT NULL,  -- The muted subject. Empty for all alerts of the service.
    muted_until timestamp with time zone NOT NULL,  -- The end of the mute.
    muted_by text NOT NULL,  -- The operator who muted it.
    muted_reason text NOT NULL  -- The operator's note.
);

-- The state that each evaluation of the alerts leaves for the next.
CREATE TABLE core.alert_passes (
    service text NOT NULL,  -- The owning service.
    seen_at timestamp with time zone DEFAULT now() NOT NULL,  -- When the alerts were last evaluated.
    resumed_at timestamp with time zone,  -- When evaluation last resumed after a gap, or the broker or a silent process returned.
    broker_silent_since timestamp with time zone,  -- When the broker stopped answering. NULL while it answers.
    queues jsonb DEFAULT '{}'::jsonb NOT NULL  -- The queues that workers have consumed in the last 30 days, each with the last such day.
);

-- Open and closed alerts.
CREATE TABLE core.alerts (
    id bigint NOT NULL,  -- The ID that commands take.
    key text DEFAULT gen_random_uuid() NOT NULL,  -- Shared by all notifications of the alert.
    service text NOT NULL,  -- The owning service.
    subject text NOT NULL,  -- `cause:ID`, `surfaced:ID`, `causes`, `blocked`, `inbox`, `silent:…`, `missed:ENTRY` and so on.
    severity text NOT NULL,  -- `urgent` or `normal`: see `harness_alert_severity`.
    title text NOT NULL,  -- A one-line summary.
    count bigint NOT NULL,  -- The number of affected items.
    opened_at timestamp with time zone DEFAULT now() NOT NULL,  -- When it began.
    closed_at timestamp with time zone,  -- When it closed. NULL while open.
    peak bigint,  -- The highest count so far. NULL until the count first falls.
    peak_title text,  -- The title at that count, for the closing message.
    explained_by text,  -- The subject of the alert that explains this one.
    held_until timestamp with time zone  -- A symptom that ends before this time is never sent.
);

ALTER TABLE core.alerts ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME core.alerts_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

-- Append-only record of actions. Triggers reject UPDATE, DELETE and TRUNCATE.
CREATE TABLE core.audit_log (
    id bigint NOT NULL,  -- Row ID.
    at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,  -- The time of the action.
    service text NOT NULL,  -- The owning service.
    actor text NOT NULL,  -- A worker, a maintenance task or an operator (`--actor`, by default the OS user).
    action text NOT NULL,  -- One of `dead_lettered`, `replayed`, `resolved`, `superseded`, `surfaced`, `discarded`, `viewed`, `revealed`, `bulk_stopped`, `edited`, `bulk`, `muted`, `purged`, `paused`, `resumed`, `postponed`, `run_now`, `cancelled`, `terminated`, `drained`, `undrained`, `limit_overridden`, `limit_reset`, `token_created`, `token_revoked`, `erased`, `emptied`, `handed_over`.
    letter_id bigint,  -- The dead letter, if any.
    consumer text,  -- The scope of the job ID.
    job_id text,  -- The Celery task ID.
    reason text,  -- The operator's note, or the failure reason.
    details jsonb DEFAULT '{}'::jsonb NOT NULL,  -- Action-specific data.
    tenant text,  -- The job's tenant.
    message_sha256 text  -- The hash of the matching `audit_messages` row.
);

ALTER TABLE core.audit_log ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME core.audit_log_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

-- Each dead letter's message and failures, copied by a trigger for the audit log.
CREATE TABLE core.audit_messages (
    audit_id bigint NOT NULL,  -- The row of the audit log.
    body bytea NOT NULL,  -- The exact message body.
    headers bytea NOT NULL,  -- The headers, losslessly encoded.
    properties bytea NOT NULL,  -- The properties, losslessly encoded.
    about text NOT NULL,  -- The rest as JSON: task, queue, ordering key, correlation ID, every failure with its traceback.
    expires boolean DEFAULT true  -- Whether it goes with its dead letter by default. Null if it was stored before revision 0054.
);

-- The hash chain over the audit log, one seal for each of its rows: see audit.
CREATE TABLE core.audit_seals (
    id bigint NOT NULL,  -- Row ID.
    first_id bigint NOT NULL,  -- The row of the audit log that it covers.
    last_id bigint NOT NULL,  -- Equal to `first_id`.
    previous bytea,  -- The previous seal's hash. NULL for the first.
    hash bytea NOT NULL,  -- The hash of the previous seal and the row.
    sealed_at timestamp with time zone DEFAULT now() NOT NULL  -- When it was sealed.
);

ALTER TABLE core.audit_seals ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME core.audit_seals_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

-- The tenants of audit rows written before revision 0011. Only a migration writes to it.
CREATE TABLE core.audit_tenants (
    letter_id bigint NOT NULL,  -- The dead letter that the audit rows refer to.
    tenant text NOT NULL  -- Its tenant.
);

-- With `harness://`: remote control messages and events. Kept for a minute.
CREATE TABLE core.broadcasts (
    id bigint NOT NULL,  -- The order of the messages.
    service text NOT NULL,  -- The sender's service.
    exchange text NOT NULL,  -- The exchange that it was sent to.
    payload text NOT NULL,  -- The message, as JSON.
    sent_at timestamp with time zone DEFAULT now() NOT NULL  -- When it was sent.
);

ALTER TABLE core.broadcasts ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME core.broadcasts_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

-- Bulk replays and discards, which the watch process runs.
CREATE TABLE core.bulk_acts (
    id bigint NOT NULL,  -- Row ID.
    service text NOT NULL,  -- The owning service.
    actor text NOT NULL,  -- The operator.
    action text NOT NULL,  -- `replay` or `discard`.
    reason text,  -- The operator's note.
    total integer NOT NULL,  -- The number of dead letters selected.
    rate double precision,  -- The maximum per second. NULL for no limit.
    stop_after integer,  -- The number of failed replays that stops the operation.
    state text DEFAULT 'running'::text NOT NULL,  -- `running`, `done`, `stopped` after too many failures, or `cancelled` by a person.
    paced_at timestamp with time zone DEFAULT now() NOT NULL,  -- When `rate` allows the next replay.
    leased_until timestamp with time zone,  -- Other processes skip the row until then.
    created_at timestamp with time zone DEFAULT now() NOT NULL,  -- When it was confirmed.
    ended_at timestamp with time zone,  -- When the operation finished or was stopped.
    settled_at timestamp with time zone,  -- When the outcome of each of its jobs was known.
    cause_id bigint,  -- The selected cause. NULL for a filter.
    CONSTRAINT bulk_acts_action_check CHECK ((action = ANY (ARRAY['replay'::text, 'discard'::text]))),
    CONSTRAINT bulk_acts_state_check CHECK ((state = ANY (ARRAY['running'::text, 'done'::text, 'stopped'::text, 'cancelled'::text])))
);

ALTER TABLE core.bulk_acts ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME core.bulk_acts_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

-- The dead letters selected for each bulk operation, and their results.
CREATE TABLE core.bulk_dead_letters (
    act_id bigint NOT NULL,  -- The bulk operation.
    letter_id bigint NOT NULL,  -- The dead letter.
    replays integer NOT NULL,  -- The replay count at selection. A dead letter replayed since is skipped.
    result text,  -- NULL until processed. Then `replayed` (later `succeeded` or `failed_again`), `resolved`, `discarded` or `refused`.
    error text,  -- Why it was skipped.
    at timestamp with time zone  -- The time of the result.
);

-- Failures per cause, tenant and five minutes. Kept for two weeks.
CREATE TABLE core.cause_deaths (
    cause_id bigint NOT NULL,  -- The cause.
    slot timestamp with time zone NOT NULL,  -- The start of the interval.
    tenant text NOT NULL,  -- The tenant, or empty.
    deaths bigint NOT NULL  -- Failed jobs, including failed replays.
);

-- Dead letter counts per cause and tenant.
CREATE TABLE core.cause_tenants (
    cause_id bigint NOT NULL,  -- The cause.
    tenant text NOT NULL,  -- The tenant, or empty.
    pending bigint NOT NULL,  -- Dead letters that wait for a decision.
    failed_again bigint NOT NULL,  -- Pending dead letters whose replay failed.
    surfaced bigint NOT NULL,  -- Pending dead letters excluded from automatic replay.
    replaying bigint NOT NULL,  -- Dead letters being replayed.
    resolved bigint NOT NULL,  -- Closed dead letters whose jobs have succeeded.
    discarded bigint NOT NULL,  -- Discarded dead letters.
    first_at timestamp with time zone,  -- When the first job failed.
    died_at timestamp with time zone,  -- When the latest job failed.
    succeeded_at timestamp with time zone,  -- When a replay last succeeded.
    newest bigint,  -- The newest dead letter.
    error_message text  -- The beginning of its error.
);

-- Groups of dead letters with the same consumer, reason and fingerprint.
CREATE TABLE core.causes (
    id bigint NOT NULL,  -- Row ID.
    service text NOT NULL,  -- The owning service.
    consumer text NOT NULL,  -- The scope of the job ID.
    reason text NOT NULL,  -- The failure reason.
    fingerprint text NOT NULL,  -- Identifies the error type and code location.
    task text NOT NULL,  -- The task name.
    error_type text NOT NULL,  -- Type of the error.
    notes jsonb DEFAULT '[]'::jsonb NOT NULL,  -- Operators' notes, with author and time.
    muted_until timestamp with time zone,  -- The end of the mute.
    muted_by text,  -- The operator who muted it.
    muted_reason text,  -- The operator's note.
    is_expected boolean  -- Whether the task lists the error in `throws`. Recorded if `expected` has a severity.
);

ALTER TABLE core.causes ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME core.causes_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

-- Requests to the HTTP API that came with an `Idempotency-Key`, for a day.
CREATE TABLE core.console_requests (
    service text NOT NULL,  -- The owning service.
    actor text NOT NULL,  -- The caller.
    key text NOT NULL,  -- Its `Idempotency-Key`.
    digest bytea NOT NULL,  -- The request's SHA-256, to reject a different request with the same key.
    answer jsonb NOT NULL,  -- The stored response.
    created_at timestamp with time zone DEFAULT now() NOT NULL  -- When it was written.
);

-- Console tokens and sessions. Secrets are stored as hashes.
CREATE TABLE core.console_tokens (
    id bigint NOT NULL,  -- The ID that `console token revoke` takes.
    service text NOT NULL,  -- The owning service.
    hash bytea NOT NULL,  -- The SHA-256 of the secret.
    name text NOT NULL,  -- The holder, as named in the audit log.
    permissions text[] NOT NULL,  -- The permitted actions.
    tenants text[],  -- The visible tenants. NULL for all.
    clearance smallint NOT NULL,  -- The highest visible data level, 0 to 3.
    session_of bigint,  -- For a session, the token that opened it, or 0 for a one-time link. NULL for a token.
    created_at timestamp with time zone DEFAULT now() NOT NULL,  -- When it was written.
    expires_at timestamp with time zone  -- When it expires. NULL for never.
);

ALTER TABLE core.console_tokens ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME core.console_tokens_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

-- Changes not yet added to the counts per cause. Written by a trigger.
CREATE TABLE core.dead_letter_changes (
    id bigint NOT NULL,  -- Row ID.
    change integer NOT NULL,  -- The amount to add to this state's count.
    service text NOT NULL,  -- The owning service.
    consumer text NOT NULL,  -- The scope of the job ID.
    reason text NOT NULL,  -- The failure reason.
    fingerprint text NOT NULL,  -- Identifies the error type and code location.
    task text NOT NULL,  -- The task name.
    error_type text NOT NULL,  -- Type of the error.
    tenant text NOT NULL,  -- The tenant, or empty.
    letter_id bigint NOT NULL,  -- The dead letter.
    state text NOT NULL,  -- `pending`, `failed_again`, `replaying`, `resolved` or `discarded`.
    surfaced boolean NOT NULL,  -- Whether it is excluded from automatic replay.
    died boolean NOT NULL,  -- Whether the change is a new failure.
    at timestamp with time zone NOT NULL  -- The time of the change.
);

ALTER TABLE core.dead_letter_changes ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME core.dead_letter_changes_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

-- Failed jobs and their review history.
CREATE TABLE core.dead_letters (
    id bigint NOT NULL,  -- The ID that commands take.
    service text NOT NULL,  -- The owning service.
    consumer text NOT NULL,  -- The scope of the job ID.
    task text NOT NULL,  -- The task name.
    job_id text NOT NULL,  -- The Celery task ID.
    body bytea NOT NULL,  -- The exact message body.
    content_type text,  -- The body's MIME type.
    content_encoding text,  -- The body's encoding.
    headers bytea NOT NULL,  -- The headers, losslessly encoded.
    properties bytea NOT NULL,  -- The properties, losslessly encoded.
    queue text NOT NULL,  -- The queue to publish to.
    ordering_key text,  -- Jobs with the same key run one after another.
    sequence bigint,  -- The position within the ordering key.
    tenant text,  -- The job's tenant.
    priority smallint DEFAULT 0 NOT NULL,  -- The message's priority.
    correlation_id text,  -- Links the job to its originating request.
    digest bytea,  -- A hash of the arguments, to detect conflicts.
    payload jsonb,  -- The decoded arguments, for display and queries. A replay sends `body`.
    reason text NOT NULL,  -- The failure reason.
    attempts integer NOT NULL,  -- Attempts since the job was sent or last replayed.
    deliveries integer DEFAULT 0 NOT NULL,  -- Deliveries since the last outcome.
    error_type text NOT NULL,  -- Type of the last error.
    error_message text NOT NULL,  -- Its message, at most 4 KiB.
    traceback text NOT NULL,  -- Its traceback, at most 16 KiB.
    fingerprint text NOT NULL,  -- Identifies the error type and code location.
    failures jsonb NOT NULL,  -- Every failure, over all replays.
    status text DEFAULT 'pending_review'::text NOT NULL,  -- `pending_review`, `replayed` (running again, or succeeded) or `discarded`.
    reviewer text,  -- The actor of the last replay or discard.
    reviewed_at timestamp with time zone,  -- The time of that action.
    discard_reason text,  -- Why it was discarded.
    replays integer DEFAULT 0 NOT NULL,  -- How often it was replayed.
    lineage jsonb DEFAULT '[]'::jsonb NOT NULL,  -- Each replay and its outcome.
    surfaced text,  -- Why automatic replay has stopped: too old, or replayed too often.
    alerted_at timestamp with time zone,  -- When it was reported. `harness.alert` reports rows where this is NULL.
    resolved_at timestamp with time zone,  -- When it was closed: its job succeeded, or it was discarded. NULL while open.
    created_at timestamp with time zone DEFAULT now() NOT NULL,  -- When it was written.
    updated_at timestamp with time zone DEFAULT now() NOT NULL,  -- When it last changed.
    CONSTRAINT dead_letters_discard_check CHECK (((status <> 'discarded'::text) OR ((discard_reason IS NOT NULL) AND (discard_reason ~ '[^[:space:]]'::text) AND (reviewer IS NOT NULL) AND (resolved_at IS NOT NULL)))),
    CONSTRAINT dead_letters_reason_check CHECK ((reason = ANY (ARRAY['invalid_payload'::text, 'undecodable'::text, 'unknown_task'::text, 'permanent'::text, 'exhausted'::text, 'crashed'::text, 'timed_out'::text, 'not_ready'::text, 'too_old'::text, 'conflict'::text, 'expired'::text, 'revoked'::text, 'outcome_unknown'::text, 'broker'::text, 'swallowed'::text]))),
    CONSTRAINT dead_letters_resolved_check CHECK (((status <> 'pending_review'::text) OR (resolved_at IS NULL))),
    CONSTRAINT dead_letters_status_check CHECK ((status = ANY (ARRAY['pending_review'::text, 'replayed'::text, 'discarded'::text])))
);

ALTER TABLE core.dead_letters ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME core.dead_letters_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

-- With `harness://`: the heartbeat of each worker, under its lease token.
CREATE TABLE core.feeds (
    service text NOT NULL,  -- The worker's service.
    token bigint NOT NULL,  -- A random number, which the worker writes to `inbox.lease_token`.
    seen_at timestamp with time zone DEFAULT now() NOT NULL,  -- The last heartbeat. After `harness_run_lease`, the worker's rows return to their queues.
    queues text[] DEFAULT '{}'::text[] NOT NULL  -- The queues that it consumes. Workers with the same queues take it in turns to look for due rows.
);

CREATE TABLE core.harness_version (
    version_num character varying(32) NOT NULL
);

-- Leases: the locks and slots that running jobs hold, and the runs of jobs with `atomic=False`.
CREATE TABLE core.holders (
    generation bigint NOT NULL,  -- Identifies the run.
    name text NOT NULL,  -- What it holds: `run`, or a kind and a key, such as `lock:account:7`.
    service text NOT NULL,  -- The owning service.
    consumer text NOT NULL,  -- The scope of the job ID.
    job_id text NOT NULL,  -- The Celery task ID.
    task text NOT NULL,  -- The task name.
    worker text NOT NULL,  -- The name of the worker that runs it.
    tenant text,  -- The job's tenant.
    capacity integer NOT NULL,  -- The number of runs that may hold the name at once.
    acquired_at timestamp with time zone DEFAULT now() NOT NULL,  -- When the run took it.
    expires_at timestamp with time zone NOT NULL,  -- Renewed by the worker. The relay deletes expired rows.
    arrived_at timestamp with time zone  -- For the slot of a limit: when its job arrived.
)
WITH (vacuum_truncate='false');

CREATE SEQUENCE core.inbox_generation
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;

ALTER TABLE core.inbox ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME core.inbox_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

-- Completed and retried jobs per five minutes, written only for compatibility. Kept for a day.
CREATE TABLE core.job_counts (
    service text NOT NULL,  -- The owning service.
    slot timestamp with time zone NOT NULL,  -- The start of the interval.
    completed bigint NOT NULL,  -- Jobs that completed.
    retried bigint NOT NULL  -- Runs that failed and were retried. Waits are not counted.
);

-- Results, and cancellations of running jobs. Pruned like `job_progress`.
CREATE TABLE core.job_outcomes (
    job_id text NOT NULL,  -- The Celery task ID.
    consumer text NOT NULL,  -- The scope of the job ID.
    service text NOT NULL,  -- The owning service.
    task text NOT NULL,  -- The task name.
    tenant text,  -- The job's tenant.
    done boolean DEFAULT false NOT NULL,  -- Whether the job has succeeded. Commits with its writes.
    result bytea,  -- The handler's return value, as JSON.
    cancellation text,  -- Who asked the job to stop, and why. Deleted when its dead letter is written.
    binding boolean DEFAULT false NOT NULL,  -- Whether the caller was told `cancelled` rather than `requested`.
    updated_at timestamp with time zone DEFAULT now() NOT NULL  -- When the row was last written.
);

-- The latest run of each job with `status=True`. Pruned `harness_processed_ttl` after the job has ended.
CREATE TABLE core.job_progress (
    job_id text NOT NULL,  -- The Celery task ID.
    consumer text NOT NULL,  -- The scope of the job ID.
    service text NOT NULL,  -- The owning service.
    task text NOT NULL,  -- The task name.
    tenant text,  -- The job's tenant.
    run bigint NOT NULL,  -- The generation of the run's lease.
    worker text NOT NULL,  -- The worker's name.
    binding boolean NOT NULL,  -- Whether a cancellation keeps this run from committing.
    attempt integer NOT NULL,  -- The attempt's number.
    attempted_at timestamp with time zone DEFAULT now() NOT NULL,  -- When this run started.
    done double precision,  -- The finished work in the last `job.progress()`.
    total double precision,  -- That report's total.
    message text,  -- That report's message.
    started_at timestamp with time zone DEFAULT now() NOT NULL  -- When the first run started.
);

-- The rate, hold and reservation of each key of a limit. Pruned when idle.
CREATE TABLE core.limit_keys (
    service text NOT NULL,  -- The owning service.
    name text NOT NULL,  -- The limit's name and, after a colon, the key.
    charged_at timestamp with time zone,  -- The latest start.
    paid_at timestamp with time zone,  -- When all starts so far will have been paid off at the permitted rate.
    promised_until timestamp with time zone,  -- The same, including the waiting jobs that have been given a start time.
    held_until timestamp with time zone,  -- The end of a `RetryLater(hold=)`.
    spacing double precision,  -- The seconds between two starts when it was last charged.
    arrived_at timestamp with time zone,  -- When the job that was last charged arrived.
    reserved_since timestamp with time zone,  -- When the job of `reserved_for` arrived.
    reserved_until timestamp with time zone,  -- The end of the reservation.
    reserved_for bigint,  -- The inbox row of an overtaken job, for which later jobs leave one slot and one start.
    job_id text,  -- The job that was last charged, by which `erase` finds the key.
    tenant text,  -- That job's tenant.
    priority_order smallint,  -- For a prioritized limit, 1 if priority 0 is the most urgent and -1 if priority 9 is.
    woken jsonb,  -- The IDs and generations of the inbox rows that were woken for a slot and keep their turn.
    waiters_from timestamp with time zone[],  -- Where the search for waiters begins, for each priority. It skips what a snapshot keeps.
    holders_from timestamp with time zone,  -- Where the search for holders begins.
    older_holders bigint[]  -- The generations of the holders that were acquired before `holders_from`.
)
WITH (vacuum_truncate='false');

-- The numbers that operators have set for single keys of limits.
CREATE TABLE core.limit_overrides (
    service text NOT NULL,  -- The owning service.
    name text NOT NULL,  -- The limit's name and, after a colon, the key.
    actor text NOT NULL,  -- Who set it.
    reason text NOT NULL,  -- The reason that they gave.
    concurrency integer,  -- Replaces the limit's `concurrency`, unless it is null.
    burst integer,  -- Replaces the limit's `burst`, unless it is null.
    rate text,  -- Replaces the limit's `rate`, unless it is null.
    since timestamp with time zone DEFAULT now() NOT NULL,  -- When it was set.
    spacing double precision  -- The seconds between two starts at `rate`.
);

-- Elects one watch process to run a maintenance task that beat has not run.
CREATE TABLE core.maintenance (
    service text NOT NULL,  -- The owning service.
    task text NOT NULL,  -- The task name.
    claimed_at timestamp with time zone DEFAULT now() NOT NULL  -- The task is next due one interval after this time.
);

-- Unique jobs that were merged or skipped. Pruned after `harness_processed_ttl`.
CREATE TABLE core.merged_jobs (
    job_id text NOT NULL,  -- The Celery task ID.
    consumer text NOT NULL,  -- The scope of the job ID.
    service text NOT NULL,  -- The owning service.
    task text NOT NULL,  -- The task name.
    survivor text NOT NULL,  -- The job that it was merged into, which may have been merged in turn, or that was running.
    tenant text,  -- The job's tenant.
    skipped boolean NOT NULL,  -- Whether `while_running="skip"` dropped it.
    merged_at timestamp with time zone DEFAULT now() NOT NULL  -- When it was merged or skipped.
);

-- The steps that tasks have committed behind `once()`. Pruned `harness_processed_ttl` after the task has ended.
CREATE TABLE core.once_fences (
    service text NOT NULL,  -- The owning service.
    job_id text NOT NULL,  -- The Celery task ID.
    consumer text NOT NULL,  -- The scope of the job ID. Empty if `once()` was called outside the task.
    name text NOT NULL,  -- The name of the step.
    run bigint NOT NULL,  -- Identifies the attempt that wrote it.
    created_at timestamp with time zone DEFAULT now() NOT NULL  -- When it was written.
);

-- The positions of dead letters within their ordering keys.
CREATE TABLE core.order_places (
    letter_id bigint NOT NULL,  -- The dead letter.
    service text NOT NULL,  -- The owning service.
    ordering_key text NOT NULL,  -- The job's ordering key.
    xid xid8 NOT NULL,  -- Unused.
    sequence bigint NOT NULL,  -- The position of the job in the order of its key.
    blocks boolean NOT NULL  -- Whether later jobs wait until the dead letter is closed.
);

-- Pauses and rate limits.
CREATE TABLE core.pauses (
    service text NOT NULL,  -- The owning service.
    what text NOT NULL,  -- `job`, `queue`, `tenant` or `key`.
    name text NOT NULL,  -- The name of the paused job, queue, tenant or key.
    reason text NOT NULL,  -- The operator's note.
    actor text NOT NULL,  -- The operator.
    since timestamp with time zone DEFAULT now() NOT NULL,  -- When the pause began.
    until timestamp with time zone,  -- When jobs resume, at `rate`.
    rate double precision,  -- Jobs released per second.
    released_at timestamp with time zone DEFAULT now() NOT NULL,  -- When a relay last released jobs.
    CONSTRAINT pauses_what_check CHECK ((what = ANY (ARRAY['job'::text, 'queue'::text, 'tenant'::text, 'key'::text])))
);

-- Heartbeats of relays, receivers, watch processes and beat.
CREATE TABLE core.presence (
    service text NOT NULL,  -- The owning service.
    role text NOT NULL,  -- `relay`, `receiver`, `watch` or `beat`.
    name text NOT NULL,  -- The relay's host, the watch process's worker, the receiver's source and host, or beat's task.
    seen_at timestamp with time zone DEFAULT now() NOT NULL  -- The last heartbeat.
);

-- The fence: one row per job, locked first in each of its transactions. Pruned after `harness_processed_ttl` or the job's `remember=`.
CREATE TABLE core.processed_jobs (
    job_id text NOT NULL,  -- The Celery task ID.
    consumer text NOT NULL,  -- The scope of the job ID.
    state text NOT NULL,  -- `done`, `waiting` (in the inbox), `dead`, or `claimed` (a job with `atomic=False` or external effects is running). A trigger rejects an UPDATE to any other value.
    processed_at timestamp with time zone DEFAULT now() NOT NULL,  -- The start of the retention period.
    digest bytea,  -- A hash of the arguments, to detect conflicts.
    result bytea,  -- The return value, if a backend or callback needs it. Until the job is done, its last checkpoint.
    remember double precision DEFAULT 0 NOT NULL,  -- Retention in seconds, enforced by a trigger. `Infinity` is forever, and 0 is `harness_processed_ttl`.
    closed boolean  -- Set to true by a trigger when the dead letter closes, which allows pruning. `start_job` inserts false, which queues the tripwire's trigger.
)
WITH (autovacuum_vacuum_scale_factor='0.02');

-- The counts of `task_counts` per queue, with its depth.
CREATE TABLE core.queue_counts (
    service text NOT NULL,  -- The owning service.
    slot timestamp with time zone NOT NULL,  -- The start of the interval.
    queue text NOT NULL,  -- The queue's name.
    completed bigint NOT NULL,  -- Runs that succeeded.
    retried bigint NOT NULL,  -- Runs that failed and were retried.
    failed bigint NOT NULL,  -- Runs that became a dead letter.
    timed bigint NOT NULL,  -- Runs whose duration is known.
    seconds double precision NOT NULL,  -- The total duration of the timed runs.
    waits integer[],  -- A histogram of the runs' waits. The first bucket ends at 1/4096 s, and the bound doubles every four.
    durations integer[],  -- A histogram of the timed runs' durations, with the buckets of `waits`.
    depth bigint  -- The most messages that were seen waiting.
);

-- Messages ingested by sources, if `harness_keep_received` is set.
CREATE TABLE core.received (
    id bigint NOT NULL,  -- Row ID.
    service text NOT NULL,  -- The owning service.
    source text NOT NULL,  -- The source's name. Empty for `harness.receive`.
    consumer text NOT NULL,  -- The scope of the job ID.
    task text NOT NULL,  -- The task name.
    job_id text NOT NULL,  -- The Celery task ID.
    digest bytea,  -- A hash of the arguments, to detect conflicts.
    body bytea,  -- The sender's message, with `harness_keep_received_messages`.
    headers bytea,  -- Its headers, losslessly encoded.
    state text,  -- `done` or `dead`, copied before the fence is pruned.
    received_at timestamp with time zone DEFAULT now() NOT NULL,  -- When it was ingested.
    ended_at timestamp with time zone  -- When its job was done or dead.
);

ALTER TABLE core.received ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME core.received_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

-- The finished runs that `harness_history` records, a batch in each row.
CREATE TABLE core.run_batches (
    at timestamp with time zone NOT NULL,  -- When the batch's last run finished, by the database's clock.
    id bigint NOT NULL,  -- A random number, so that a batch that is written twice is stored once.
    size integer NOT NULL,  -- The estimated bytes of the row and its index entry.
    dropped integer NOT NULL,  -- The number of earlier runs that the worker could not record.
    service text NOT NULL,  -- The owning service.
    keys integer[] NOT NULL,  -- Hashes of the values by which its runs can be found. The primary key's index includes them.
    runs bytea NOT NULL  -- The runs with their masked arguments, as compressed JSON.
)
WITH (autovacuum_vacuum_insert_scale_factor='0.01', autovacuum_vacuum_scale_factor='0.02');

-- The active entries of the beat schedule that run a job or a tracked task.
CREATE TABLE core.schedule_entries (
    service text NOT NULL,  -- The owning service.
    name text NOT NULL,  -- The entry's name.
    task text NOT NULL,  -- The task name.
    schedule text NOT NULL,  -- Its schedule in words. A change restarts the watch.
    watched_since timestamp with time zone DEFAULT now() NOT NULL,  -- Only the runs that are due after this time can be missed.
    seen_at timestamp with time zone DEFAULT now() NOT NULL,  -- When a watch process last found the entry, to within five minutes.
    succeeded_at timestamp with time zone,  -- When a worker last reported a successful run.
    missed_at timestamp with time zone,  -- The due time of the first missed run. The entry is overdue until it succeeds.
    queue text  -- The queue that the entry is routed to, if known.
);

-- Counts of a large inbox, which alerts and metrics share.
CREATE TABLE core.shared_counts (
    service text NOT NULL,  -- The owning service.
    name text NOT NULL,  -- What was counted.
    groups jsonb NOT NULL,  -- The keys, the number of rows and the oldest row's age of each group.
    counted_at timestamp with time zone NOT NULL,  -- When it was counted.
    expires_at timestamp with time zone NOT NULL  -- When it is counted again.
);

-- Outcomes, waits and durations per task and minute. Merged into half hours after four hours, and kept for a week.
CREATE TABLE core.task_counts (
    service text NOT NULL,  -- The owning service.
    slot timestamp with time zone NOT NULL,  -- The start of the interval.
    task text NOT NULL,  -- The task's name.
    completed bigint NOT NULL,  -- Runs that succeeded.
    retried bigint NOT NULL,  -- Runs that failed and were retried.
    failed bigint NOT NULL,  -- Runs that became a dead letter.
    timed bigint NOT NULL,  -- Runs whose duration is known.
    seconds double precision NOT NULL,  -- The total duration of the timed runs.
    waits integer[],  -- A histogram of the runs' waits. The first bucket ends at 1/4096 s, and the bound doubles every four.
    durations integer[],  -- A histogram of the timed runs' durations, with the buckets of `waits`.
    queue text  -- The queue of its latest run.
);

-- The longest success of each job and tracked task, by which a hung run is recognised.
CREATE TABLE core.task_durations (
    service text NOT NULL,  -- The owning service.
    task text NOT NULL,  -- The task name.
    longest double precision NOT NULL,  -- The duration in seconds. It never shrinks.
    runs bigint  -- The number of successes, up to a few. NULL if it has had more, or if they were not counted.
);

-- Unused. Workers of the previous release still write to it.
CREATE TABLE core.task_profiles (
    service text NOT NULL,  -- The owning service.
    task text NOT NULL,  -- The task name.
    profile jsonb NOT NULL,  -- Totals of runs, commits, failures and sends, with the names of tasks and databases.
    updated_at timestamp with time zone DEFAULT now() NOT NULL  -- When a worker last added to it.
);

-- Running tracked tasks whose messages are acknowledged. A row is deleted when its task ends.
CREATE TABLE core.tracked_runs (
    id text NOT NULL,  -- Identifies this execution of the task.
    service text NOT NULL,  -- The owning service.
    worker text NOT NULL,  -- The name of the worker that runs it.
    task text NOT NULL,  -- The task name.
    job_id text NOT NULL,  -- The Celery task ID.
    queue text NOT NULL,  -- The queue to publish to.
    attempt integer NOT NULL,  -- Celery's `retries` plus one.
    letter_id bigint,  -- The dead letter that this run replays, if any.
    body bytea NOT NULL,  -- The exact message body.
    headers bytea NOT NULL,  -- The headers, losslessly encoded.
    properties bytea NOT NULL,  -- The properties, losslessly encoded.
    content_type text,  -- The body's MIME type.
    content_encoding text,  -- The body's encoding.
    leased_until timestamp with time zone NOT NULL  -- Renewed by the worker. A run whose lease stays expired becomes a dead letter.
)
WITH (vacuum_truncate='false');

-- Always empty. Its trigger rejects a COMMIT that a handler sends.
CREATE TABLE core.tripwires (
    unused boolean  -- Always null.
)
WITH (vacuum_truncate='false');

ALTER TABLE ONLY core.tripwires REPLICA IDENTITY FULL;

-- The queues that have messages and no worker.
CREATE TABLE core.unattended_queues (
    service text NOT NULL,  -- The owning service.
    queue text NOT NULL,  -- The queue's name. An empty one marks the upgrade, until the queues are first measured.
    depth bigint NOT NULL,  -- Its number of messages.
    predates_upgrade boolean NOT NULL,  -- Whether it was already unattended at the upgrade. It then raises no alert.
    since timestamp with time zone DEFAULT now() NOT NULL,  -- When it was first found without a consumer.
    seen_at timestamp with time zone DEFAULT now() NOT NULL  -- When it was last measured.
);

-- The key of each unique job that has not finished.
CREATE TABLE core.unique_jobs (
    consumer text NOT NULL,  -- The scope of the job ID.
    job_id text NOT NULL,  -- The Celery task ID.
    service text NOT NULL,  -- The owning service.
    name text NOT NULL,  -- The name that it holds while it runs, built from its task, tenant and key.
    tiebreak text NOT NULL,  -- Orders the jobs that were sent in the same millisecond.
    sent_at timestamp with time zone NOT NULL,  -- When it was sent. The newest job of a key survives a merge.
    screened boolean DEFAULT false NOT NULL,  -- Whether a worker has received it.
    registered_at timestamp with time zone DEFAULT now() NOT NULL,  -- When its key was recorded. `debounce` counts from here.
    first_at timestamp with time zone DEFAULT now(),  -- The same for the first job that was merged into it. `max_wait` counts from here.
    turn_at timestamp with time zone,  -- When it would have started if no newer job had replaced it.
    expires_at timestamp with time zone  -- The latest expiry of the job and those merged into it. Null if one of them has none.
)
WITH (vacuum_truncate='false');

-- The latest status of each worker, for the console. Kept for a day. It also lists the elected workers (service `NAME/elected`), the workers' tasks (`NAME/tasks`) and the relays' batches (`NAME/batches`).
CREATE TABLE core.workers (
    service text NOT NULL,  -- The owning service.
    run text NOT NULL,  -- A random ID for this start of the worker.
    status jsonb NOT NULL,  -- Its name, queues, running jobs and totals.
    seen_at timestamp with time zone DEFAULT now() NOT NULL  -- The time of its last report.
);

ALTER TABLE ONLY core.alert_deliveries
    ADD CONSTRAINT alert_deliveries_alert_id_channel_event_key UNIQUE (alert_id, channel, event);

ALTER TABLE ONLY core.alert_deliveries
    ADD CONSTRAINT alert_deliveries_pkey PRIMARY KEY (id);

ALTER TABLE ONLY core.alert_mutes
    ADD CONSTRAINT alert_mutes_pkey PRIMARY KEY (service, subject);

ALTER TABLE ONLY core.alert_passes
    ADD CONSTRAINT alert_passes_pkey PRIMARY KEY (service);

ALTER TABLE ONLY core.alerts
    ADD CONSTRAINT alerts_pkey PRIMARY KEY (id);

ALTER TABLE ONLY core.audit_log
    ADD CONSTRAINT audit_log_pkey PRIMARY KEY (id);

ALTER TABLE ONLY core.audit_messages
    ADD CONSTRAINT audit_messages_pkey PRIMARY KEY (audit_id);

ALTER TABLE ONLY core.audit_seals
    ADD CONSTRAINT audit_seals_last_id_key UNIQUE (last_id);

ALTER TABLE ONLY core.audit_seals
    ADD CONSTRAINT audit_seals_pkey PRIMARY KEY (id);

ALTER TABLE ONLY core.audit_tenants
    ADD CONSTRAINT audit_tenants_pkey PRIMARY KEY (letter_id);

ALTER TABLE ONLY core.broadcasts
    ADD CONSTRAINT broadcasts_pkey PRIMARY KEY (id);

ALTER TABLE ONLY core.bulk_acts
    ADD CONSTRAINT bulk_acts_pkey PRIMARY KEY (id);

ALTER TABLE ONLY core.bulk_dead_letters
    ADD CONSTRAINT bulk_dead_letters_pkey PRIMARY KEY (act_id, letter_id);

ALTER TABLE ONLY core.cause_deaths
    ADD CONSTRAINT cause_deaths_pkey PRIMARY KEY (cause_id, slot, tenant);

ALTER TABLE ONLY core.cause_tenants
    ADD CONSTRAINT cause_tenants_pkey PRIMARY KEY (cause_id, tenant);

ALTER TABLE ONLY core.causes
    ADD CONSTRAINT causes_pkey PRIMARY KEY (id);

ALTER TABLE ONLY core.causes
    ADD CONSTRAINT causes_service_consumer_reason_fingerprint_key UNIQUE (service, consumer, reason, fingerprint);

ALTER TABLE ONLY core.console_requests
    ADD CONSTRAINT console_requests_pkey PRIMARY KEY (service, actor, key);

ALTER TABLE ONLY core.console_tokens
    ADD CONSTRAINT console_tokens_hash_key UNIQUE (hash);

ALTER TABLE ONLY core.console_tokens
    ADD CONSTRAINT console_tokens_pkey PRIMARY KEY (id);

ALTER TABLE ONLY core.dead_letter_changes
    ADD CONSTRAINT dead_letter_changes_pkey PRIMARY KEY (id);

ALTER TABLE ONLY core.dead_letters
    ADD CONSTRAINT dead_letters_pkey PRIMARY KEY (id);

ALTER TABLE ONLY core.feeds
    ADD CONSTRAINT feeds_pkey PRIMARY KEY (service, token);

ALTER TABLE ONLY core.harness_version
    ADD CONSTRAINT harness_version_pkc PRIMARY KEY (version_num);

ALTER TABLE ONLY core.holders
    ADD CONSTRAINT holders_pkey PRIMARY KEY (generation, name);

ALTER TABLE ONLY core.inbox
    ADD CONSTRAINT inbox_consumer_job_id_key UNIQUE (consumer, job_id);

ALTER TABLE ONLY core.inbox
    ADD CONSTRAINT inbox_pkey PRIMARY KEY (id);

ALTER TABLE ONLY core.job_counts
    ADD CONSTRAINT job_counts_pkey PRIMARY KEY (service, slot);

ALTER TABLE ONLY core.job_outcomes
    ADD CONSTRAINT job_outcomes_pkey PRIMARY KEY (job_id, consumer);

ALTER TABLE ONLY core.job_progress
    ADD CONSTRAINT job_progress_pkey PRIMARY KEY (job_id, consumer);

ALTER TABLE ONLY core.limit_keys
    ADD CONSTRAINT limit_keys_pkey PRIMARY KEY (service, name) WITH (deduplicate_items=off);

ALTER TABLE ONLY core.limit_overrides
    ADD CONSTRAINT limit_overrides_pkey PRIMARY KEY (service, name);

ALTER TABLE ONLY core.maintenance
    ADD CONSTRAINT maintenance_pkey PRIMARY KEY (service, task);

ALTER TABLE ONLY core.merged_jobs
    ADD CONSTRAINT merged_jobs_pkey PRIMARY KEY (job_id, consumer);

ALTER TABLE ONLY core.once_fences
    ADD CONSTRAINT once_fences_pkey PRIMARY KEY (service, job_id, consumer, name);

ALTER TABLE ONLY core.order_places
    ADD CONSTRAINT order_places_pkey PRIMARY KEY (letter_id);

ALTER TABLE ONLY core.pauses
    ADD CONSTRAINT pauses_pkey PRIMARY KEY (service, what, name);

ALTER TABLE ONLY core.presence
    ADD CONSTRAINT presence_pkey PRIMARY KEY (service, role, name);

ALTER TABLE ONLY core.processed_jobs
    ADD CONSTRAINT processed_jobs_pkey PRIMARY KEY (job_id, consumer);

ALTER TABLE ONLY core.queue_counts
    ADD CONSTRAINT queue_counts_pkey PRIMARY KEY (service, slot, queue);

ALTER TABLE ONLY core.received
    ADD CONSTRAINT received_pkey PRIMARY KEY (id);

ALTER TABLE ONLY core.run_batches
    ADD CONSTRAINT run_batches_pkey PRIMARY KEY (service, at, id) INCLUDE (size, keys);

ALTER TABLE ONLY core.schedule_entries
    ADD CONSTRAINT schedule_entries_pkey PRIMARY KEY (service, name);

ALTER TABLE ONLY core.shared_counts
    ADD CONSTRAINT shared_counts_pkey PRIMARY KEY (service, name);

ALTER TABLE ONLY core.task_counts
    ADD CONSTRAINT task_counts_pkey PRIMARY KEY (service, slot, task);

ALTER TABLE ONLY core.task_durations
    ADD CONSTRAINT task_durations_pkey PRIMARY KEY (service, task);

ALTER TABLE ONLY core.task_profiles
    ADD CONSTRAINT task_profiles_pkey PRIMARY KEY (service, task);

ALTER TABLE ONLY core.tracked_runs
    ADD CONSTRAINT tracked_runs_pkey PRIMARY KEY (id);

ALTER TABLE ONLY core.unattended_queues
    ADD CONSTRAINT unattended_queues_pkey PRIMARY KEY (service, queue);

ALTER TABLE ONLY core.unique_jobs
    ADD CONSTRAINT unique_jobs_pkey PRIMARY KEY (consumer, job_id);

ALTER TABLE ONLY core.workers
    ADD CONSTRAINT workers_pkey PRIMARY KEY (service, run);

CREATE INDEX alert_deliveries_due_idx ON core.alert_deliveries USING btree (service, next_at) WHERE (sent_at IS NULL);

CREATE INDEX alerts_closed_idx ON core.alerts USING btree (service, closed_at) WHERE (closed_at IS NOT NULL);

CREATE UNIQUE INDEX alerts_open_key ON core.alerts USING btree (service, subject) WHERE (closed_at IS NULL);

CREATE INDEX audit_log_acts_idx ON core.audit_log USING btree (service, id) WHERE (action <> ALL (ARRAY['dead_lettered'::text, 'resolved'::text, 'viewed'::text]));

CREATE INDEX audit_log_job_idx ON core.audit_log USING btree (service, job_id);

CREATE INDEX audit_log_letter_idx ON core.audit_log USING btree (letter_id);

CREATE INDEX audit_log_service_idx ON core.audit_log USING btree (service, id);

CREATE INDEX bulk_acts_service_idx ON core.bulk_acts USING btree (service, id);

CREATE INDEX bulk_acts_settled_idx ON core.bulk_acts USING btree (service, settled_at);

CREATE INDEX bulk_dead_letters_open_idx ON core.bulk_dead_letters USING btree (act_id, result, letter_id) WHERE ((result IS NULL) OR (result = 'replayed'::text));

CREATE INDEX cause_deaths_slot_idx ON core.cause_deaths USING btree (slot);

CREATE INDEX dead_letter_changes_service_idx ON core.dead_letter_changes USING btree (service, id);

CREATE INDEX dead_letters_closed_idx ON core.dead_letters USING btree (service, resolved_at) WHERE (resolved_at IS NOT NULL);

CREATE INDEX dead_letters_correlation_idx ON core.dead_letters USING btree (service, correlation_id);

CREATE INDEX dead_letters_error_idx ON core.dead_letters USING btree (service, fingerprint, id);

CREATE UNIQUE INDEX dead_letters_open_key ON core.dead_letters USING btree (consumer, job_id) WHERE (resolved_at IS NULL);

CREATE INDEX dead_letters_order_idx ON core.dead_letters USING btree (service, ordering_key, sequence) WHERE ((status = 'pending_review'::text) AND (sequence IS NOT NULL));

CREATE INDEX dead_letters_payload_idx ON core.dead_letters USING gin (payload jsonb_path_ops);

CREATE INDEX dead_letters_prefix_idx ON core.dead_letters USING btree (service, job_id text_pattern_ops);

CREATE INDEX dead_letters_reason_idx ON core.dead_letters USING btree (service, reason, id);

CREATE INDEX dead_letters_search_idx ON core.dead_letters USING gin (core.trigram_keys(id, ((error_type || ': '::text) || error_message))) WITH (gin_pending_list_limit='128');

CREATE INDEX dead_letters_service_idx ON core.dead_letters USING btree (service, status, id);

CREATE INDEX dead_letters_sweep_idx ON core.dead_letters USING btree (service, task, id) WHERE ((status = 'pending_review'::text) AND (surfaced IS NULL) AND (reason <> 'revoked'::text));

CREATE INDEX dead_letters_task_idx ON core.dead_letters USING btree (service, task, id);

CREATE INDEX dead_letters_tenant_idx ON core.dead_letters USING btree (service, tenant, status, id);

CREATE INDEX dead_letters_undecoded_idx ON core.dead_letters USING btree (service, id) WHERE ((payload -> 'body'::text) IS NOT NULL);

CREATE INDEX dead_letters_unreported_idx ON core.dead_letters USING btree (service, updated_at) WHERE ((status = 'pending_review'::text) AND (alerted_at IS NULL));

CREATE INDEX dead_letters_unresolved_idx ON core.dead_letters USING btree (service, created_at) WHERE (resolved_at IS NULL);

CREATE INDEX holders_acquired_idx ON core.holders USING btree (service, name, acquired_at);

CREATE INDEX holders_expiry_idx ON core.holders USING btree (service, expires_at);

CREATE INDEX holders_job_idx ON core.holders USING btree (job_id);

CREATE INDEX holders_name_idx ON core.holders USING btree (service, name);

CREATE INDEX inbox_due_idx ON core.inbox USING btree (service, COALESCE(leased_until, available_at));

CREATE INDEX inbox_in_flight_idx ON core.inbox USING btree (service, consumer) WHERE ((leased_until IS NOT NULL) AND (relay_error IS NULL));

CREATE INDEX inbox_lanes_idx ON core.inbox USING btree (service, LEAST(GREATEST((priority)::integer, 0), 9), consumer, COALESCE(tenant, ''::text), COALESCE(leased_until, available_at));

CREATE INDEX inbox_parked_idx ON core.inbox USING btree (service, (
CASE
    WHEN (relay_error = ANY (ARRAY['waits for its turn'::text, 'held by a transaction that is still open'::text])) THEN 'turn'::text
    WHEN (relay_error = 'paused'::text) THEN 'pause'::text
    WHEN starts_with(relay_error, 'waits for: '::text) THEN 'lease'::text
    WHEN (relay_error <> 'goes on after a pause'::text) THEN 'broker'::text
    WHEN (((failures -> '-1'::integer) ->> 'kind'::text) = 'not_ready'::text) THEN 'ready'::text
    WHEN ((attempts > 0) OR (failures <> '[]'::jsonb)) THEN 'attempt'::text
    ELSE 'time'::text
END), available_at, id, hashtext(task), hashtext(queue), hashtext(tenant)) WHERE ((relay_error IS NOT NULL) OR ((leased_until IS NULL) AND ((available_at - created_at) > '00:00:01'::interval)));

CREATE INDEX inbox_paused_idx ON core.inbox USING btree (service, available_at) WHERE (relay_error = 'paused'::text);

CREATE INDEX inbox_ranked_waiters_idx ON core.inbox USING btree (service, relay_error, LEAST(GREATEST((priority)::integer, 0), 9), created_at) WHERE starts_with(relay_error, 'waits for: '::text);

CREATE INDEX inbox_related_idx ON core.inbox USING btree (service, correlation_id) WHERE (correlation_id <> job_id);

CREATE INDEX inbox_routes_idx ON core.inbox USING btree (service, LEAST(GREATEST((priority)::integer, 0), 9), (
CASE
    WHEN (strpos(service, '/'::text) > 0) THEN ''::text
    ELSE consumer
END), hashtext(queue), COALESCE(tenant, ''::text), COALESCE(leased_until, available_at), ((id + 0)));

CREATE INDEX inbox_senders_idx ON core.inbox USING btree (service, sender_until, sender) WHERE (sender IS NOT NULL);

CREATE INDEX inbox_sequence_idx ON core.inbox USING btree (service, ordering_key, sequence) WHERE (sequence IS NOT NULL);

CREATE INDEX inbox_task_id_idx ON core.inbox USING btree (COALESCE(NULLIF("left"(split_part(split_part(encode(headers, 'escape'::text), '"id":"'::text, 2), '"'::text, 1), 255), ''::text), job_id)) WHERE (strpos(service, '/'::text) > 0);

CREATE INDEX inbox_turn_taken_idx ON core.inbox USING btree (service, ordering_key) WHERE ((leased_until IS NOT NULL) AND (relay_error IS NULL) AND (sequence IS NOT NULL));

CREATE INDEX inbox_waiters_idx ON core.inbox USING btree (service, relay_error, created_at) WHERE starts_with(relay_error, 'waits for: '::text);

CREATE INDEX job_outcomes_prune_idx ON core.job_outcomes USING btree (service, updated_at);

CREATE INDEX job_progress_prune_idx ON core.job_progress USING btree (service, started_at);

CREATE INDEX merged_jobs_age_idx ON core.merged_jobs USING btree (service, merged_at);

CREATE INDEX merged_jobs_survivor_idx ON core.merged_jobs USING btree (survivor);

CREATE INDEX once_fences_age_idx ON core.once_fences USING btree (service, created_at);

CREATE INDEX order_places_blocks_idx ON core.order_places USING btree (service, ordering_key, xid, sequence) WHERE blocks;

CREATE INDEX order_places_service_idx ON core.order_places USING btree (service, letter_id);

CREATE INDEX processed_jobs_prune_idx ON core.processed_jobs USING btree ((
CASE
    WHEN ((state <> 'dead'::text) OR closed) THEN split_part(consumer, '/'::text, 1)
    ELSE NULL::text
END) COLLATE "C", remember, processed_at);

CREATE INDEX received_open_idx ON core.received USING btree (service, id) WHERE (state IS DISTINCT FROM 'done'::text);

CREATE INDEX received_service_received_at_idx ON core.received USING btree (service, received_at);

CREATE INDEX run_batches_dropped_idx ON core.run_batches USING btree (service, at) WHERE (dropped > 0);

CREATE INDEX unique_jobs_name_idx ON core.unique_jobs USING btree (service, name);

CREATE TRIGGER audit_log_append_only BEFORE DELETE OR UPDATE OR TRUNCATE ON core.audit_log FOR EACH STATEMENT EXECUTE FUNCTION core.audit_log_is_append_only();

CREATE TRIGGER close_fence AFTER UPDATE ON core.dead_letters FOR EACH ROW WHEN (((old.resolved_at IS NULL) AND (new.resolved_at IS NOT NULL))) EXECUTE FUNCTION core.close_fence();

CREATE TRIGGER close_fence_of_deleted AFTER DELETE ON core.dead_letters FOR EACH ROW WHEN ((old.resolved_at IS NULL)) EXECUTE FUNCTION core.close_fence();

CREATE TRIGGER erased BEFORE DELETE ON core.audit_messages FOR EACH ROW EXECUTE FUNCTION core.audit_messages_are_kept();

CREATE TRIGGER expire_audit_message AFTER INSERT ON core.audit_log FOR EACH ROW WHEN (((new.action = 'erased'::text) AND (NOT has_table_privilege(('core.audit_messages'::regclass)::oid, 'DELETE'::text)))) EXECUTE FUNCTION core.expire_audit_message();

CREATE TRIGGER keep_dead_letter BEFORE INSERT ON core.audit_log FOR EACH ROW WHEN (((new.letter_id IS NOT NULL) AND (NOT (has_table_privilege(('core.dead_letters'::regclass)::oid, 'SELECT'::text) AND has_table_privilege(('core.audit_messages'::regclass)::oid, 'INSERT'::text))))) EXECUTE FUNCTION core.keep_dead_letter();

CREATE TRIGGER keep_dead_letter_as_invoker BEFORE INSERT ON core.audit_log FOR EACH ROW WHEN (((new.letter_id IS NOT NULL) AND has_table_privilege(('core.dead_letters'::regclass)::oid, 'SELECT'::text) AND has_table_privilege(('core.audit_messages'::regclass)::oid, 'INSERT'::text))) EXECUTE FUNCTION core.keep_dead_letter_as_invoker();

CREATE TRIGGER keep_remembered BEFORE DELETE ON core.processed_jobs FOR EACH ROW WHEN (((old.remember > (0)::double precision) AND (old.state = ANY (ARRAY['done'::text, 'dead'::text])) AND
        CASE
            WHEN (old.remember = 'Infinity'::double precision) THEN true
            ELSE (now() < (old.processed_at + (old.remember * '00:00:01'::interval)))
        END)) EXECUTE FUNCTION core.keep_remembered();

CREATE TRIGGER kept BEFORE UPDATE OR TRUNCATE ON core.audit_messages FOR EACH STATEMENT EXECUTE FUNCTION core.audit_messages_are_kept();

CREATE TRIGGER note_dead_letter AFTER INSERT OR DELETE ON core.dead_letters FOR EACH ROW WHEN ((NOT (has_table_privilege(('core.dead_letter_changes'::regclass)::oid, 'INSERT'::text) AND has_table_privilege(('core.dead_letter_changes'::regclass)::oid, 'DELETE'::text) AND has_table_privilege(('core.cause_tenants'::regclass)::oid, 'UPDATE'::text)))) EXECUTE FUNCTION core.note_dead_letter();

CREATE TRIGGER note_dead_letter_as_invoker AFTER INSERT OR DELETE ON core.dead_letters FOR EACH ROW WHEN ((has_table_privilege(('core.dead_letter_changes'::regclass)::oid, 'INSERT'::text) AND has_table_privilege(('core.dead_letter_changes'::regclass)::oid, 'DELETE'::text) AND has_table_privilege(('core.cause_tenants'::regclass)::oid, 'UPDATE'::text))) EXECUTE FUNCTION core.note_dead_letter_as_invoker();

CREATE TRIGGER note_dead_letter_truncate AFTER TRUNCATE ON core.dead_letters FOR EACH STATEMENT WHEN ((NOT (has_table_privilege(('core.dead_letter_changes'::regclass)::oid, 'INSERT'::text) AND has_table_privilege(('core.dead_letter_changes'::regclass)::oid, 'DELETE'::text) AND has_table_privilege(('core.cause_tenants'::regclass)::oid, 'UPDATE'::text)))) EXECUTE FUNCTION core.note_dead_letter();

CREATE TRIGGER note_dead_letter_truncate_as_invoker AFTER TRUNCATE ON core.dead_letters FOR EACH STATEMENT WHEN ((has_table_privilege(('core.dead_letter_changes'::regclass)::oid, 'INSERT'::text) AND has_table_privilege(('core.dead_letter_changes'::regclass)::oid, 'DELETE'::text) AND has_table_privilege(('core.cause_tenants'::regclass)::oid, 'UPDATE'::text))) EXECUTE FUNCTION core.note_dead_letter_as_invoker();

CREATE TRIGGER note_dead_letter_update AFTER UPDATE ON core.dead_letters FOR EACH ROW WHEN ((((((((((old.status IS DISTINCT FROM new.status) OR (old.resolved_at IS DISTINCT FROM new.resolved_at)) OR (old.surfaced IS DISTINCT FROM new.surfaced)) OR (old.replays IS DISTINCT FROM new.replays)) OR (old.consumer IS DISTINCT FROM new.consumer)) OR (old.reason IS DISTINCT FROM new.reason)) OR (old.fingerprint IS DISTINCT FROM new.fingerprint)) OR (old.tenant IS DISTINCT FROM new.tenant)) AND (NOT (has_table_privilege(('core.dead_letter_changes'::regclass)::oid, 'INSERT'::text) AND has_table_privilege(('core.dead_letter_changes'::regclass)::oid, 'DELETE'::text) AND has_table_privilege(('core.cause_tenants'::regclass)::oid, 'UPDATE'::text))))) EXECUTE FUNCTION core.note_dead_letter();

CREATE TRIGGER note_dead_letter_update_as_invoker AFTER UPDATE ON core.dead_letters FOR EACH ROW WHEN ((((((((((old.status IS DISTINCT FROM new.status) OR (old.resolved_at IS DISTINCT FROM new.resolved_at)) OR (old.surfaced IS DISTINCT FROM new.surfaced)) OR (old.replays IS DISTINCT FROM new.replays)) OR (old.consumer IS DISTINCT FROM new.consumer)) OR (old.reason IS DISTINCT FROM new.reason)) OR (old.fingerprint IS DISTINCT FROM new.fingerprint)) OR (old.tenant IS DISTINCT FROM new.tenant)) AND has_table_privilege(('core.dead_letter_changes'::regclass)::oid, 'INSERT'::text) AND has_table_privilege(('core.dead_letter_changes'::regclass)::oid, 'DELETE'::text) AND has_table_privilege(('core.cause_tenants'::regclass)::oid, 'UPDATE'::text))) EXECUTE FUNCTION core.note_dead_letter_as_invoker();

CREATE TRIGGER reject_state BEFORE UPDATE OF state ON core.processed_jobs FOR EACH ROW WHEN ((new.state <> ALL (ARRAY['done'::text, 'waiting'::text, 'dead'::text, 'claimed'::text]))) EXECUTE FUNCTION core.reject_state();

CREATE CONSTRAINT TRIGGER tripwire AFTER INSERT ON core.processed_jobs DEFERRABLE INITIALLY DEFERRED FOR EACH ROW WHEN (((NOT new.closed) AND (current_setting('harness.open_jobs'::text, true) <> ''::text))) EXECUTE FUNCTION core.check_fence();

ALTER TABLE core.processed_jobs ENABLE ALWAYS TRIGGER tripwire;

CREATE CONSTRAINT TRIGGER tripwire AFTER INSERT ON core.tripwires DEFERRABLE INITIALLY DEFERRED FOR EACH ROW WHEN ((current_setting('harness.open_jobs'::text, true) <> ''::text)) EXECUTE FUNCTION core.check_tripwire();

ALTER TABLE core.tripwires ENABLE ALWAYS TRIGGER tripwire;
