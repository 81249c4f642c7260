-- Claim a job that commits for itself, and store its message under a lease. Returns false if it cannot be claimed.
CREATE OR REPLACE FUNCTION core.start_run(
    _service text, _consumer text, _task text, _job_id text, _digest bytea, _ordering_key text, _sequence bigint,
    _tenant text, _priority integer, _correlation_id text, _body bytea, _content_type text, _content_encoding text,
    _headers bytea, _properties bytea, _queue text, _run bigint, _worker text, _lease double precision,
    _margin double precision, _fence_wait text, _remember double precision
)
RETURNS boolean
LANGUAGE plpgsql
AS $$
DECLARE
    _ text;
    _expiry timestamptz;
BEGIN
    IF _fence_wait IS NOT NULL THEN
        _ := set_config('lock_timeout', _fence_wait, true);
        _ := set_config('client_connection_check_interval', '2000', true);
        INSERT INTO core.processed_jobs (job_id, consumer, state, digest, remember)
        VALUES (_job_id, _consumer, 'claimed', _digest, _remember) ON CONFLICT (job_id, consumer) DO NOTHING;
        IF NOT FOUND THEN
            RETURN false;
        END IF;
    END IF;
    _expiry := clock_timestamp() + _lease * interval '1 s';
    INSERT INTO core.inbox (
        service, consumer, task, job_id, digest, ordering_key, sequence, tenant, priority, correlation_id, body,
        content_type, content_encoding, headers, properties, queue, generation, deliveries, available_at, leased_until
    ) VALUES (
        _service, _consumer, _task, _job_id, _digest, _ordering_key, _sequence, _tenant, _priority, _correlation_id,
        _body, _content_type, _content_encoding, _headers, _properties, _queue, _run, 1,
        _expiry + _margin * interval '1 s', _expiry + _margin * interval '1 s'
    ) ON CONFLICT (consumer, job_id) DO NOTHING;
    IF NOT FOUND THEN
        IF _fence_wait IS NOT NULL THEN
            EXECUTE 'DELETE FROM core.processed_jobs WHERE job_id = $1 AND consumer = $2' USING _job_id, _consumer;
        END IF;
        RETURN false;
    END IF;
    INSERT INTO core.holders
        (generation, name, service, consumer, job_id, task, tenant, worker, capacity, expires_at)
    VALUES (_run, 'run', _service, _consumer, _job_id, _task, _tenant, _worker, 1, _expiry);
    RETURN true;
END $$;
