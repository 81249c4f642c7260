-- Enqueue a job from SQL, in the caller's transaction. This function is public: see docs/howto/enqueue.md.
CREATE OR REPLACE FUNCTION core.enqueue(
    service text, task text, queue text, args json DEFAULT '[]'::json, kwargs json DEFAULT '{}'::json,
    job_id text DEFAULT NULL::text, delay interval DEFAULT NULL::interval,
    eta timestamp with time zone DEFAULT NULL::timestamp with time zone,
    expires timestamp with time zone DEFAULT NULL::timestamp with time zone, priority integer DEFAULT NULL::integer,
    tenant text DEFAULT NULL::text, ordering_key text DEFAULT NULL::text, correlation_id text DEFAULT NULL::text,
    consumer text DEFAULT NULL::text
)
RETURNS TABLE(id text, state text)
LANGUAGE plpgsql
AS $$
#variable_conflict use_column
DECLARE
    the_id text := coalesce(enqueue.job_id, core.new_job_id());
    the_consumer text := enqueue.service || '/' || coalesce(enqueue.consumer, enqueue.task);
    the_body bytea;
    the_headers jsonb;
    the_properties jsonb;
    fence core.processed_jobs%ROWTYPE;
    known core.inbox%ROWTYPE;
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
    enqueue.eta := CASE WHEN enqueue.eta IS NOT NULL THEN least(greatest(enqueue.eta, timestamptz '1970-01-01Z'),
        timestamptz '9999-01-01Z') END;
    enqueue.expires := CASE WHEN enqueue.expires IS NOT NULL THEN least(greatest(enqueue.expires,
        timestamptz '1970-01-01Z'), timestamptz '9999-01-01Z') END;
    IF enqueue.delay > timestamptz '9999-01-01Z' - clock_timestamp() THEN
        enqueue.eta := timestamptz '9999-01-01Z';
        enqueue.delay := NULL;
    END IF;
    the_body := convert_to(
        '[' || enqueue.args || ', ' || enqueue.kwargs
        || ', {"callbacks": null, "errbacks": null, "chain": null, "chord": null}]', 'UTF8');
    the_headers := jsonb_build_object(
        'lang', 'sql', 'task', enqueue.task, 'id', the_id, 'shadow', NULL, 'eta', NULL,
        'expires', core.celery_time(enqueue.expires), 'group', NULL, 'group_index', NULL, 'retries', 0,
        'timelimit', jsonb_build_array(NULL, NULL), 'root_id', the_id, 'parent_id', NULL,
        'argsrepr', left(enqueue.args::text, 1024), 'kwargsrepr', left(enqueue.kwargs::text, 1024),
        'origin', 'postgresql', 'ignore_result', false, 'replaced_task_nesting', 0, 'stamped_headers', NULL,
        'stamps', jsonb_build_object(), 'harness_sent_at', core.celery_time(clock_timestamp()));
    the_headers := the_headers || jsonb_strip_nulls(jsonb_build_object(
        'harness_tenant', enqueue.tenant, 'harness_ordering_key', enqueue.ordering_key,
        'harness_correlation_id', enqueue.correlation_id));
    the_properties := jsonb_build_object('correlation_id', the_id, 'reply_to', '', 'delivery_mode', 2)
        || jsonb_strip_nulls(jsonb_build_object('priority', enqueue.priority));

    FOR look IN 1..5 LOOP
        -- A row that a handler is at work on is seen here and not waited for.
        SELECT f.* INTO fence FROM core.processed_jobs f WHERE f.job_id = the_id AND f.consumer = the_consumer;
        SELECT i.* INTO known FROM core.inbox i WHERE i.consumer = the_consumer AND i.job_id = the_id;
        IF known.id IS NOT NULL OR fence.state IN ('done', 'dead') THEN
            same := known.body = the_body;
            IF same IS NOT TRUE OR fence.digest IS NOT NULL THEN
                same := core.same_arguments(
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
            PERFORM core.lock_key(enqueue.service, enqueue.ordering_key);
        END IF;
        INSERT INTO core.inbox (
            service, consumer, task, job_id, body, content_type, content_encoding, headers, properties, queue,
            ordering_key, sequence, tenant, priority, correlation_id, available_at, expires_at
        ) VALUES (
            enqueue.service, the_consumer, enqueue.task, the_id, the_body, 'application/json', 'utf-8',
            convert_to(the_headers::text, 'UTF8'), convert_to(the_properties::text, 'UTF8'), enqueue.queue,
            enqueue.ordering_key,
            CASE WHEN enqueue.ordering_key IS NOT NULL THEN nextval('core.inbox_generation') END,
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
