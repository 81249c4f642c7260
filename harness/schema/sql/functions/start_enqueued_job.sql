-- Do what `start_job` does, and delete the inbox row of a first attempt.
-- Returns NULL if the job has a fence or a history. `claim_job` then decides.
CREATE OR REPLACE FUNCTION core.start_enqueued_job(
    _job_id text, _consumer text, _digest bytea, _result bytea, _remember double precision, _wait text, _idle text,
    _handler_wait text
)
RETURNS text
LANGUAGE plpgsql
SET enable_seqscan TO 'off'
SET enable_sort TO 'off'
SET plan_cache_mode TO 'force_generic_plan'
AS $$
DECLARE
    _xid text := core.start_job(_job_id, _consumer, _digest, _result, _remember, _wait, _idle, _handler_wait);
BEGIN
    IF _xid IS NULL THEN
        RETURN NULL;
    END IF;
    DELETE FROM core.inbox WHERE ctid = (
        SELECT ctid FROM core.inbox WHERE consumer = _consumer AND job_id BETWEEN _job_id AND _job_id
        ORDER BY job_id LIMIT 1
    ) AND generation = 0 AND attempts = 0 AND deliveries <= 1 AND letter_id IS NULL AND failures = '[]';
    IF FOUND THEN
        RETURN _xid;
    END IF;
    EXECUTE 'UPDATE core.processed_jobs SET state = $3 WHERE job_id = $1 AND consumer = $2'
    USING _job_id, _consumer, 'waiting';
    PERFORM set_config('harness.open_jobs', '0', true);
    RETURN NULL;
END $$;
