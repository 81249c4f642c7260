-- Skip the deletion of a fence that is still remembered. Its trigger has the condition.
CREATE OR REPLACE FUNCTION core.keep_remembered()
RETURNS trigger
LANGUAGE plpgsql
AS $$ BEGIN RETURN NULL; END $$;
