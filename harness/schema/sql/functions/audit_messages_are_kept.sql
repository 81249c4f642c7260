-- Reject changes to audited messages, except a deletion that the audit log has recorded as an erasure.
CREATE OR REPLACE FUNCTION core.audit_messages_are_kept()
RETURNS trigger
LANGUAGE plpgsql
AS $$
BEGIN
    IF TG_OP = 'DELETE' THEN
        IF EXISTS (
            SELECT FROM core.audit_log a JOIN core.audit_log erased ON erased.letter_id = a.letter_id
            WHERE a.id = OLD.audit_id AND erased.action = 'erased'
              AND erased.details @> jsonb_build_object('audit_id', OLD.audit_id)
        ) THEN
            RETURN OLD;
        END IF;
    END IF;
    RAISE EXCEPTION 'audit_messages is append-only: % is refused; see harness audit erase', TG_OP
    USING ERRCODE = 'restrict_violation';
END $$;
