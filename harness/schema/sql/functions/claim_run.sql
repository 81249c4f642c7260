-- Claim an enqueued job that commits for itself, and lease its inbox row. Returns no row unless the claim is new.
CREATE OR REPLACE FUNCTION core.claim_run(
    _service text, _consumer text, _task text, _job_id text, _tenant text, _worker text, _run bigint,
    _lease double precision, _margin double precision, _generation bigint, _digest bytea, _fence_wait text,
    _remember double precision
)
RETURNS TABLE(
    id bigint, service text, task text, body bytea, content_type text, content_encoding text, headers bytea,
    properties bytea, queue text, digest bytea, ordering_key text, sequence bigint, tenant text, priority smallint,
    correlation_id text, attempts integer, deliveries integer, dispatches integer, failures jsonb, letter_id bigint,
    created_at timestamp with time zone, available_at timestamp with time zone
)
LANGUAGE plpgsql
SET enable_seqscan TO 'off'
SET enable_sort TO 'off'
SET plan_cache_mode TO 'force_generic_plan'
AS $$
#variable_conflict use_column
DECLARE
    _ text;
    _expiry timestamptz;
BEGIN
    _ := set_config('lock_timeout', _fence_wait, true);
    _ := set_config('client_connection_check_interval', '2000', true);
    INSERT INTO core.processed_jobs (job_id, consumer, state, digest, remember)
    VALUES (_job_id, _consumer, 'claimed', _digest, _remember) ON CONFLICT (job_id, consumer) DO NOTHING;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    SELECT id, service, task, body, content_type, content_encoding, headers, properties, queue, digest, ordering_key,
        sequence, tenant, priority, correlation_id, attempts, deliveries, dispatches, failures, letter_id, created_at,
        available_at INTO id, service, task, body, content_type, content_encoding, headers, properties, queue, digest,
        ordering_key, sequence, tenant, priority, correlation_id, attempts, deliveries, dispatches, failures, letter_id,
        created_at, available_at FROM core.inbox WHERE generation = _generation AND id = (
        SELECT id FROM core.inbox WHERE consumer = _consumer AND job_id BETWEEN _job_id AND _job_id
        ORDER BY job_id LIMIT 1
    ) FOR UPDATE;
    IF NOT FOUND THEN
        EXECUTE 'DELETE FROM core.processed_jobs WHERE job_id = $1 AND consumer = $2' USING _job_id, _consumer;
        RETURN;
    END IF;
    _expiry := clock_timestamp() + _lease * interval '1 s';
    UPDATE core.inbox SET generation = _run, dispatches = 0, relay_error = NULL,
        available_at = _expiry + _margin * interval '1 s', leased_until = _expiry + _margin * interval '1 s'
    WHERE id = claim_run.id;
    INSERT INTO core.holders
        (generation, name, service, consumer, job_id, task, tenant, worker, capacity, expires_at)
    VALUES (_run, 'run', _service, _consumer, _job_id, _task, _tenant, _worker, 1, _expiry) ON CONFLICT DO NOTHING;
    RETURN NEXT;
END $$;
