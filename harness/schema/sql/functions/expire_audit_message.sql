-- Delete the message of a pruned dead letter once the audit log records that, for a role that may not delete it.
CREATE OR REPLACE FUNCTION core.expire_audit_message()
RETURNS trigger
LANGUAGE plpgsql
SECURITY DEFINER
SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    DELETE FROM core.audit_messages m USING core.audit_log a
    WHERE a.letter_id = NEW.letter_id AND NEW.details @> jsonb_build_object('audit_id', a.id)
      AND m.audit_id = a.id AND m.expires
      AND NOT EXISTS (SELECT FROM core.dead_letters WHERE id = NEW.letter_id);
    RETURN NULL;
END $$;
