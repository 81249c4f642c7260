-- Mark an ordering key as being written by this transaction, so that the relay waits for its earlier jobs.
CREATE OR REPLACE FUNCTION core.lock_key(service text, ordering_key text)
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
    hashed CONSTANT text := 'core.inbox:' || service || '/';
    every CONSTANT bigint := (hashtextextended(hashed, 0) >> 41 & 8388607) + 1;
    key bigint := (hashtextextended(hashed || ordering_key, 0) >> 41 & 8388607) + 1;
    taken CONSTANT bigint[] := coalesce(nullif(current_setting('harness.key_locks', true), ''), '{}');
BEGIN
    IF NOT taken && ARRAY[key, every] THEN
        IF cardinality(taken) >= current_setting('max_locks_per_transaction')::int THEN
            key := every;
        END IF;
        PERFORM pg_try_advisory_xact_lock_shared(
            key << 40 | (nextval('core.inbox_generation') & 1099511627775));
        PERFORM set_config('harness.key_locks', (taken || key)::text, true);
    END IF;
END $$;
