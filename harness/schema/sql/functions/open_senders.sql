-- Return those of the senders' transactions that a job still has to wait for. `harness.core.senders` explains their
-- names. The function is STABLE, so it judges by the caller's snapshot, which may be the one that the job will read.
CREATE OR REPLACE FUNCTION core.open_senders(_names text[]) RETURNS text[]
LANGUAGE plpgsql STABLE AS $$
DECLARE
    _server text := extract(epoch FROM pg_postmaster_start_time());
    _open text[] := '{}';
    _name text;
    _part text[];
    _key bigint;
    _locks bigint[];
BEGIN
    FOREACH _name IN ARRAY _names LOOP
        _part := string_to_array(_name, '/');
        CONTINUE WHEN _part[1] <> _server;
        CONTINUE WHEN _part[2] = 'xid' AND pg_visible_in_snapshot(_part[3]::xid8, pg_current_snapshot());
        IF _locks IS NULL THEN
            _locks := ARRAY(
                SELECT (classid::bigint - 1785000000) << 32 | objid::bigint FROM pg_locks
                WHERE locktype = 'advisory' AND objsubid = 2 AND classid BETWEEN 1785000000 AND 1785500000
            );
        END IF;
        _key := _part[3]::bigint % 2147483648;
        CONTINUE WHEN ARRAY[_part[4]::bigint << 32 | _key, 500000::bigint << 32 | _key] && _locks;
        -- A snapshot that lasts may be older than the release of a lock.
        CONTINUE WHEN _part[2] = 'lock' AND _part[3]::bigint <> ALL(_locks)
            AND current_setting('transaction_isolation') = 'read committed';
        _open := _open || _name;
    END LOOP;
    RETURN _open;
END $$;
