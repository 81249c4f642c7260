-- Count a queue's messages on harness:// that are due or that a worker has taken, up to `most`.
-- This function is public: see docs/howto/deploy.md. Messages that still have to pass through an exchange count for
-- every queue, because any worker routes them.
CREATE OR REPLACE FUNCTION core.queue_depth(service text, queue text, most integer DEFAULT 10000) RETURNS bigint
LANGUAGE sql STABLE AS $$
    SELECT count(*) FROM (
        SELECT FROM core.inbox i
        WHERE i.service IN (queue_depth.service, queue_depth.service || '/outbox')
            AND i.queue IN (queue_depth.queue, '(exchange)') AND coalesce(i.leased_until, i.available_at) <= now()
        UNION ALL
        SELECT FROM core.inbox i
        WHERE i.service IN (queue_depth.service, queue_depth.service || '/outbox')
            AND i.queue = queue_depth.queue AND i.leased_until > now() AND i.relay_error IS NULL
        LIMIT most
    ) messages
$$;
