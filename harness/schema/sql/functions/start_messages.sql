-- The early acknowledgement of tracked tasks: `delete_messages`, after copying those of the messages that `_copies`
-- describes to `tracked_runs`. It also deletes the rows of the runs that have `_finished`, and returns their IDs.
-- It never waits for a lock on `tracked_runs`, which must not keep a task from starting.
CREATE OR REPLACE FUNCTION core.start_messages(
    _token bigint, _ids bigint[], _job_ids text[], _idle interval, _copies json, _timeout double precision,
    _finished text[], OUT finished text[], OUT ids bigint[], OUT job_ids text[], OUT transaction_id bigint,
    OUT server_started double precision, OUT began double precision
)
RETURNS record
LANGUAGE plpgsql
SET enable_seqscan TO 'off'
SET enable_bitmapscan TO 'off'
SET jit TO 'off'
SET plan_cache_mode TO 'force_generic_plan'
AS $$
BEGIN
    LOCK core.tracked_runs IN ROW EXCLUSIVE MODE NOWAIT;
    -- IS TRUE keeps the planner to the primary key, whatever the statistics say about rows in flight.
    INSERT INTO core.tracked_runs (
        id, service, worker, task, job_id, attempt, letter_id, leased_until,
        queue, body, headers, properties, content_type, content_encoding
    )
    SELECT id, service, worker, task, job_id, attempt, letter_id, now() + make_interval(secs => _timeout),
        queue, body, headers, properties, content_type, content_encoding
    FROM json_to_recordset(_copies) copies (
        row_id bigint, row_job_id text,
        id text, service text, worker text, task text, job_id text, attempt int, letter_id bigint
    ), LATERAL (
        SELECT queue, body, headers, properties, content_type, content_encoding FROM core.inbox
        WHERE id = row_id AND (
            job_id = row_job_id AND lease_token = _token AND leased_until IS NOT NULL AND relay_error IS NULL
        ) IS TRUE FOR UPDATE
    ) message
    ON CONFLICT DO NOTHING;
    WITH deleted AS (
        DELETE FROM core.tracked_runs
        WHERE id = ANY(ARRAY(SELECT id FROM core.tracked_runs WHERE id = ANY(_finished) FOR UPDATE SKIP LOCKED))
        RETURNING id
    ) SELECT ARRAY(SELECT id FROM deleted) INTO finished;
    SELECT * INTO ids, job_ids, transaction_id, server_started, began
    FROM core.delete_messages(_token, _ids, _job_ids, _idle);
END $$;
