-- Reject any change to the audit log's existing rows.
CREATE OR REPLACE FUNCTION core.audit_log_is_append_only()
RETURNS trigger
LANGUAGE plpgsql
AS $$
        BEGIN
            RAISE EXCEPTION 'audit_log is append-only: % is refused', TG_OP USING ERRCODE = 'restrict_violation';
        END $$;
