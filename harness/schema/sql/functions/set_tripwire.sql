-- Count an open job in this transaction, and queue `check_tripwire` for the first one.
CREATE OR REPLACE FUNCTION core.set_tripwire()
RETURNS void
LANGUAGE plpgsql
SECURITY DEFINER
SET search_path TO 'pg_catalog', 'pg_temp'
SET enable_seqscan TO 'off'
AS $$
DECLARE
    _open integer := nullif(current_setting('harness.open_jobs', true), '');
    _ text := set_config('harness.open_jobs', (coalesce(_open, 0) + 1)::text, true);
    _row tid;
BEGIN
    IF _open IS NULL THEN
        INSERT INTO core.tripwires DEFAULT VALUES RETURNING ctid INTO _row;
        DELETE FROM core.tripwires WHERE ctid = _row;
    END IF;
END $$;
