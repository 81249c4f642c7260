-- Complete a claimed job and release its leases. Returns no row if the run no longer holds its claim.
CREATE OR REPLACE FUNCTION core.finish_run(
    _job_id text, _consumer text, _run bigint, _result bytea, _keeps_row boolean, _skips_replay boolean
)
RETURNS TABLE(_letter_id bigint, _released jsonb)
LANGUAGE plpgsql
SET enable_seqscan TO 'off'
SET enable_sort TO 'off'
SET plan_cache_mode TO 'force_generic_plan'
AS $$
DECLARE
    _row bigint;
BEGIN
    PERFORM FROM core.processed_jobs WHERE job_id = _job_id AND consumer = _consumer AND state = 'claimed'
    FOR NO KEY UPDATE;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    SELECT id, letter_id INTO _row, _letter_id FROM core.inbox WHERE generation = _run AND id = (
        SELECT id FROM core.inbox WHERE consumer = _consumer AND job_id BETWEEN _job_id AND _job_id
        ORDER BY job_id LIMIT 1
    ) FOR UPDATE;
    IF NOT FOUND OR (_skips_replay AND _letter_id IS NOT NULL) THEN
        RETURN;
    END IF;
    UPDATE core.processed_jobs SET state = 'done', processed_at = now(), result = _result
    WHERE job_id = _job_id AND consumer = _consumer;
    IF NOT _keeps_row THEN
        DELETE FROM core.inbox WHERE id = _row;
    END IF;
    WITH released AS (DELETE FROM core.holders WHERE generation = _run RETURNING name, capacity)
    SELECT jsonb_object_agg(name, capacity) INTO _released FROM released WHERE name <> 'run';
    RETURN NEXT;
END $$;
