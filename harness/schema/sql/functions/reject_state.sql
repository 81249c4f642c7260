-- Reject an unknown state of a fence. Its trigger has the condition.
CREATE OR REPLACE FUNCTION core.reject_state()
RETURNS trigger
LANGUAGE plpgsql
AS $$
BEGIN
    RAISE check_violation USING MESSAGE = quote_literal(NEW.state) || ' is not a state of a fence';
END $$;
