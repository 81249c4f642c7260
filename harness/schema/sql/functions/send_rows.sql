-- Insert unordered jobs and outbox messages in the given order, and return the ID and consumer of each job that is new.
-- `_idle` is the longest wait for the COMMIT. The sender's next attempt would wait for an abandoned one.
CREATE OR REPLACE FUNCTION core.send_rows(_rows json, _idle interval)
RETURNS text[]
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
    -- Looking first avoids waiting for a handler that runs the job. Only the unique index suits an ordered range, even
    -- if the statistics show an empty table.
    WITH added AS (
        INSERT INTO core.inbox (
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
            SELECT true FROM core.inbox i WHERE i.consumer = n.consumer AND i.job_id BETWEEN n.job_id AND n.job_id
            ORDER BY i.job_id LIMIT 1
        ) IS NULL AND (
            SELECT f.state IN ('done', 'dead') FROM core.processed_jobs f
            WHERE f.job_id = n.job_id AND f.consumer = n.consumer
        ) IS NOT TRUE
        ON CONFLICT (consumer, job_id) DO NOTHING RETURNING service, consumer, job_id
    ) SELECT array_agg(ARRAY[job_id, consumer]) INTO _new FROM added WHERE strpos(service, '/') = 0;
    RETURN _new;
END $$;
