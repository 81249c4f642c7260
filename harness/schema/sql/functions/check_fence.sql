-- Reject any COMMIT of a job's transaction but the harness's own. The job's new fence queues this trigger.
-- It is `check_tripwire`, except that it ignores older fences, such as those of a restore.
CREATE OR REPLACE FUNCTION core.check_fence()
RETURNS trigger
LANGUAGE plpgsql
SECURITY DEFINER
SET search_path TO 'pg_catalog', 'pg_temp'
SET enable_seqscan TO 'off'
AS $$
DECLARE
    _open text := current_setting('harness.open_jobs', true);
    _ text;
    _callers text;
    _row tid;
BEGIN
    IF _open IS NULL THEN  -- no job has run on this connection, as on a subscriber
        RETURN NULL;
    ELSIF _open = '0' THEN
        _ := set_config('harness.open_jobs', '', true);
        RETURN NULL;
    END IF;
    IF NEW.processed_at <> now() THEN
        RETURN NULL;
    ELSIF current_setting('transaction_read_only')::boolean THEN
        -- A read-only transaction cannot run the INSERT below, so read the call stack instead. A second line in it
        -- means that a function has fired this trigger, not a COMMIT. The trigger cannot be queued again here: until
        -- the read-only block is rolled back, the harness detects a COMMIT but PostgreSQL does not reject it.
        GET DIAGNOSTICS _callers = PG_CONTEXT;
        IF strpos(_callers, chr(10)) > 0 THEN
            RETURN NULL;
        END IF;
    END IF;
    -- SET CONSTRAINTS ... IMMEDIATE fires this trigger too. Only then does another row fire it again at once.
    _ := set_config('harness.open_jobs', '0', true);
    INSERT INTO core.tripwires DEFAULT VALUES RETURNING ctid INTO _row;
    IF current_setting('harness.open_jobs') = '0' THEN
        RAISE invalid_transaction_termination USING MESSAGE = 'only the harness may commit the transaction of a job';
    END IF;
    DELETE FROM core.tripwires WHERE ctid = _row;
    SET CONSTRAINTS core.tripwire DEFERRED;
    PERFORM core.set_tripwire();
    _ := set_config('harness.open_jobs', _open, true);
    RETURN NULL;
END $$;
