-- Return a time-ordered UUID (version 7).
CREATE OR REPLACE FUNCTION core.new_job_id()
RETURNS text
LANGUAGE sql
AS $$
    SELECT encode(set_byte(bytes, 6, (get_byte(bytes, 6) & 15) | 112), 'hex')::uuid::text
    FROM overlay(
        uuid_send(gen_random_uuid())
        PLACING substring(int8send(floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint) FROM 3) FROM 1 FOR 6
    ) AS bytes
$$;
