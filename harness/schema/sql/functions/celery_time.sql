-- Format a time for a Celery message's headers.
CREATE OR REPLACE FUNCTION core.celery_time(moment timestamp with time zone)
RETURNS text
LANGUAGE sql
STABLE
AS $$
    SELECT to_char(moment AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"+00:00"')
$$;
