-- Delete the acknowledged messages that the feed with this token still holds, and describe the transaction.
-- An early acknowledgement passes `_idle`, the longest wait for its COMMIT. A late one does not wait for the disk,
-- because losing it repeats only an `acks_late` task.
CREATE OR REPLACE FUNCTION core.delete_messages(
    _token bigint, _ids bigint[], _job_ids text[], _idle interval, OUT ids bigint[], OUT job_ids text[],
    OUT transaction_id bigint, OUT server_started double precision, OUT began double precision
)
RETURNS record
LANGUAGE plpgsql
SET enable_seqscan TO 'off'
SET enable_bitmapscan TO 'off'
SET jit TO 'off'
SET plan_cache_mode TO 'force_generic_plan'
AS $$
DECLARE
    _ text;
BEGIN
    IF _idle IS NULL THEN
        _ := set_config('synchronous_commit', 'off', true);
    ELSIF current_setting('idle_in_transaction_session_timeout')::interval NOT BETWEEN '1ms' AND _idle THEN
        _ := set_config('idle_in_transaction_session_timeout', ceil(1000 * extract(epoch FROM _idle))::text, true);
    END IF;
    -- IS TRUE keeps the planner to the primary key, whatever the statistics say about rows in flight.
    WITH deleted AS (
        DELETE FROM core.inbox WHERE id = ANY(_ids) AND (
            lease_token = _token AND leased_until IS NOT NULL AND relay_error IS NULL AND dispatches > 0
            AND (id, job_id) IN (SELECT * FROM unnest(_ids, _job_ids))
        ) IS TRUE RETURNING id, job_id
    ) SELECT array_agg(id), array_agg(job_id) INTO ids, job_ids FROM deleted;
    transaction_id := pg_current_xact_id_if_assigned()::text;
    server_started := extract(epoch FROM pg_postmaster_start_time());
    began := extract(epoch FROM now());
END $$;
