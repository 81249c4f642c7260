-- Digest a job's arguments as `harness.arguments.digest` does. Returns NULL for values that only Python can digest.
CREATE OR REPLACE FUNCTION core.arguments_digest(args json, kwargs json)
RETURNS bytea
LANGUAGE plpgsql
STABLE STRICT
AS $$
DECLARE
    both_texts CONSTANT text := args::text || kwargs::text;
BEGIN
    IF current_setting('server_encoding') <> 'UTF8'
        OR strpos(both_texts, '__type__') > 0 OR strpos(both_texts, chr(92) || 'u005') > 0
    THEN
        RETURN NULL;
    END IF;
    RETURN sha256(convert_to(
        '[' || core.canonical_json(args, 50) || ',' || core.canonical_json(kwargs, 50) || ']', 'UTF8'));
EXCEPTION WHEN data_exception OR program_limit_exceeded THEN
    RETURN NULL;
END $$;
