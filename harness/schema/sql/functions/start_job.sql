-- Set a job's timeouts and insert its fence, which queues `check_fence`.
-- Returns the transaction's ID, or NULL if the fence exists.
CREATE OR REPLACE FUNCTION core.start_job(
    _job_id text, _consumer text, _digest bytea, _result bytea, _remember double precision, _wait text, _idle text,
    _handler_wait text
)
RETURNS text
LANGUAGE plpgsql
AS $$
DECLARE
    _ text;
BEGIN
    _ := set_config('lock_timeout', _wait, true);
    _ := set_config('idle_in_transaction_session_timeout', _idle, true);
    _ := set_config('client_connection_check_interval', '2000', true);
    _ := set_config('harness.open_jobs', '1', true);
    INSERT INTO core.processed_jobs (job_id, consumer, state, digest, result, remember, closed)
    VALUES (_job_id, _consumer, 'done', _digest, _result, _remember, false) ON CONFLICT (job_id, consumer) DO NOTHING;
    IF NOT FOUND THEN
        _ := set_config('harness.open_jobs', '', true);
        RETURN NULL;
    END IF;
    _ := set_config('lock_timeout', _handler_wait, true);
    RETURN pg_current_xact_id();
END $$;
