-- Copy a dead letter's message for its audit entry. Change `keep_dead_letter_as_invoker` with it.
CREATE OR REPLACE FUNCTION core.keep_dead_letter()
RETURNS trigger
LANGUAGE plpgsql
SECURITY DEFINER
SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
DECLARE
    letter core.dead_letters;
    about text;
BEGIN
    SELECT * INTO letter FROM core.dead_letters WHERE id = NEW.letter_id;
    IF NOT FOUND THEN
        RETURN NEW;
    END IF;
    NEW.tenant := coalesce(NEW.tenant, letter.tenant);
    IF NEW.action = 'dead_lettered' THEN
        about := json_build_object(
            'task', letter.task, 'queue', letter.queue, 'content_type', letter.content_type,
            'content_encoding', letter.content_encoding, 'correlation_id', letter.correlation_id,
            'ordering_key', letter.ordering_key, 'priority', letter.priority, 'deliveries', letter.deliveries,
            'failures', letter.failures
        )::text;
        INSERT INTO core.audit_messages (audit_id, body, headers, properties, about)
        VALUES (NEW.id, letter.body, letter.headers, letter.properties, about);
        NEW.message_sha256 := encode(sha256(
            sha256(letter.body) || sha256(letter.headers) || sha256(letter.properties)
            || sha256(convert_to(about, 'UTF8'))
        ), 'hex');
    END IF;
    RETURN NEW;
END $$;
