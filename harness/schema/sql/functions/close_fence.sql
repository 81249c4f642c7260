-- Mark a dead job's fence as closed when its dead letter is deleted.
CREATE OR REPLACE FUNCTION core.close_fence()
RETURNS trigger
LANGUAGE plpgsql
AS $$
BEGIN
    UPDATE core.processed_jobs SET closed = true
    WHERE job_id = OLD.job_id AND consumer = OLD.consumer AND state = 'dead';
    RETURN NULL;
END $$;
