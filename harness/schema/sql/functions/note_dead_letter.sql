-- Log a change to a dead letter, for the counts by cause. Change `note_dead_letter_as_invoker` with it.
CREATE OR REPLACE FUNCTION core.note_dead_letter()
RETURNS trigger
LANGUAGE plpgsql
SECURITY DEFINER
SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    IF TG_OP = 'TRUNCATE' THEN
        DELETE FROM core.dead_letter_changes;
        UPDATE core.cause_tenants SET pending = 0, failed_again = 0, surfaced = 0, replaying = 0, resolved = 0,
            discarded = 0;
        RETURN NULL;
    END IF;
    IF TG_OP <> 'INSERT' THEN INSERT INTO core.dead_letter_changes
    (service, consumer, task, reason, fingerprint, error_type, tenant, state, surfaced, change, letter_id, died, at)

SELECT OLD.service, OLD.consumer, OLD.task, OLD.reason, OLD.fingerprint, OLD.error_type,
    coalesce(OLD.tenant, ''),
    CASE WHEN OLD.status = 'discarded' THEN 'discarded' WHEN OLD.resolved_at IS NOT NULL THEN 'resolved'
        WHEN OLD.status = 'replayed' THEN 'replaying' WHEN OLD.replays > 0 THEN 'failed_again' ELSE 'pending' END,
    OLD.surfaced IS NOT NULL
, -1, OLD.id, false, now(); END IF;
    IF TG_OP <> 'DELETE' THEN INSERT INTO core.dead_letter_changes
    (service, consumer, task, reason, fingerprint, error_type, tenant, state, surfaced, change, letter_id, died, at)

SELECT NEW.service, NEW.consumer, NEW.task, NEW.reason, NEW.fingerprint, NEW.error_type,
    coalesce(NEW.tenant, ''),
    CASE WHEN NEW.status = 'discarded' THEN 'discarded' WHEN NEW.resolved_at IS NOT NULL THEN 'resolved'
        WHEN NEW.status = 'replayed' THEN 'replaying' WHEN NEW.replays > 0 THEN 'failed_again' ELSE 'pending' END,
    NEW.surfaced IS NOT NULL
, 1, NEW.id, TG_OP = 'INSERT' OR OLD.status = 'replayed' AND NEW.status = 'pending_review', now(); END IF;
    RETURN NULL;
END $$;
