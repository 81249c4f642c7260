-- Take the fence of a new or waiting job, and delete and return its inbox row. Returns no row if the fence is final.
CREATE OR REPLACE FUNCTION core.claim_job(
    _job_id text, _consumer text, _generation bigint, _digest bytea, _result bytea, _remember double precision,
    _wait text, _idle text, _handler_wait text
)
RETURNS TABLE(
    result bytea, id bigint, service text, task text, body bytea, content_type text, content_encoding text,
    headers bytea, properties bytea, queue text, digest bytea, ordering_key text, sequence bigint, tenant text,
    priority smallint, correlation_id text, attempts integer, deliveries integer, dispatches integer,
    failures jsonb, letter_id bigint, created_at timestamp with time zone, available_at timestamp with time zone
)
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
    INSERT INTO core.processed_jobs AS fence (job_id, consumer, state, digest, result, remember)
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
    DELETE FROM core.inbox WHERE generation = _generation AND id = (
        SELECT id FROM core.inbox WHERE consumer = _consumer AND job_id BETWEEN _job_id AND _job_id
        ORDER BY job_id LIMIT 1
    ) RETURNING id, service, task, body, content_type, content_encoding, headers, properties, queue, digest,
        ordering_key, sequence, tenant, priority, correlation_id, attempts, deliveries, dispatches, failures, letter_id,
        created_at, available_at INTO id, service, task, body, content_type, content_encoding, headers, properties,
        queue, digest, ordering_key, sequence, tenant, priority, correlation_id, attempts, deliveries, dispatches,
        failures, letter_id, created_at, available_at;
    RETURN NEXT;
END $$;
