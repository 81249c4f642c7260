-- Return whether arguments equal those of a known job, or NULL if SQL cannot tell.
CREATE OR REPLACE FUNCTION core.same_arguments(known bytea, body bytea, content_type text, args json, kwargs json)
RETURNS boolean
LANGUAGE plpgsql
STABLE
AS $$
DECLARE
    mine bytea := core.arguments_digest(args, kwargs);
    message json;
BEGIN
    IF known IS NOT NULL AND mine IS NOT NULL THEN
        RETURN known = mine;
    END IF;
    IF body IS NULL THEN
        RETURN CASE WHEN known IS NULL THEN true END;
    END IF;
    IF content_type IS DISTINCT FROM 'application/json' THEN
        RETURN false;
    END IF;
    message := convert_from(body, 'UTF8')::json;
    known := coalesce(known, core.arguments_digest(message -> 0, message -> 1));
    RETURN coalesce(known = mine, (message -> 0)::text = args::text AND (message -> 1)::text = kwargs::text);
EXCEPTION WHEN data_exception THEN
    RETURN false;
END $$;
