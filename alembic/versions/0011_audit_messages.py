"""Keep dead letters' messages in the audit log, and audit other actions.

Locks: audit_log ACCESS EXCLUSIVE, briefly, to add columns; audit_log SHARE ROW EXCLUSIVE, to add a trigger.

Earlier releases work with it unchanged, and the trigger copies their dead letters too.
"""

import sqlalchemy as sa

from alembic import op

revision = "0011"
down_revision = "0010"
branch_labels = None
depends_on = None

# SECURITY DEFINER, so that writing to the audit log needs no privileges on audit_messages, and roles without this
# release's GRANTs keep working. The dead letter is written first, in the same transaction.
KEEP = """
CREATE FUNCTION {schema}.keep_dead_letter() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    letter {schema}.dead_letters;
    about text;
BEGIN
    SELECT * INTO letter FROM {schema}.dead_letters WHERE id = NEW.letter_id;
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
        INSERT INTO {schema}.audit_messages (audit_id, body, headers, properties, about)
        VALUES (NEW.id, letter.body, letter.headers, letter.properties, about);
        NEW.message_sha256 := encode(sha256(
            sha256(letter.body) || sha256(letter.headers) || sha256(letter.properties)
            || sha256(convert_to(about, 'UTF8'))
        ), 'hex');
    END IF;
    RETURN NEW;
END $$
"""
# A message can be deleted only after its erasure has been recorded in the audit log.
REFUSE = """
CREATE FUNCTION {schema}.audit_messages_are_kept() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP = 'DELETE' THEN
        IF EXISTS (
            SELECT FROM {schema}.audit_log a JOIN {schema}.audit_log erased ON erased.letter_id = a.letter_id
            WHERE a.id = OLD.audit_id AND erased.action = 'erased'
              AND erased.details @> jsonb_build_object('audit_id', OLD.audit_id)
        ) THEN
            RETURN OLD;
        END IF;
    END IF;
    RAISE EXCEPTION 'audit_messages is append-only: % is refused; see harness audit erase', TG_OP
    USING ERRCODE = 'restrict_violation';
END $$
"""


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    for name in ("tenant", "message_sha256"):
        op.add_column("audit_log", sa.Column(name, sa.Text), schema=schema)
    for name, kind in (("letter_id", sa.BigInteger), ("consumer", sa.Text), ("job_id", sa.Text)):
        op.alter_column("audit_log", name, existing_type=kind(), nullable=True, schema=schema)
    op.create_table(
        "audit_messages",
        sa.Column("audit_id", sa.BigInteger, autoincrement=False),
        sa.Column("body", sa.LargeBinary, nullable=False),
        sa.Column("headers", sa.LargeBinary, nullable=False),
        sa.Column("properties", sa.LargeBinary, nullable=False),
        sa.Column("about", sa.Text, nullable=False),
        sa.PrimaryKeyConstraint("audit_id", name="audit_messages_pkey"),
        schema=schema,
    )
    quoted = f'"{schema}"'
    op.execute(KEEP.format(schema=quoted))
    op.execute(
        f"CREATE TRIGGER keep_dead_letter BEFORE INSERT ON {quoted}.audit_log FOR EACH ROW "
        f"WHEN (NEW.letter_id IS NOT NULL) EXECUTE FUNCTION {quoted}.keep_dead_letter()"
    )
    op.execute(REFUSE.format(schema=quoted))
    for name, events, each in (("kept", "UPDATE OR TRUNCATE", "STATEMENT"), ("erased", "DELETE", "ROW")):
        op.execute(
            f"CREATE TRIGGER {name} BEFORE {events} ON {quoted}.audit_messages FOR EACH {each} "
            f"EXECUTE FUNCTION {quoted}.audit_messages_are_kept()"
        )


def downgrade() -> None:
    """Also delete the audit rows that are not about a dead letter, which the older schema cannot hold."""
    schema = op.get_context().version_table_schema
    quoted = f'"{schema}"'
    op.execute(f"DROP TRIGGER keep_dead_letter ON {quoted}.audit_log")
    op.execute(f"DROP FUNCTION {quoted}.keep_dead_letter()")
    op.drop_table("audit_messages", schema=schema)
    op.execute(f"DROP FUNCTION {quoted}.audit_messages_are_kept()")
    op.execute(f"ALTER TABLE {quoted}.audit_log DISABLE TRIGGER audit_log_append_only")
    op.execute(f"DELETE FROM {quoted}.audit_log WHERE letter_id IS NULL OR consumer IS NULL OR job_id IS NULL")
    op.execute(f"ALTER TABLE {quoted}.audit_log ENABLE TRIGGER audit_log_append_only")
    for name, kind in (("letter_id", sa.BigInteger), ("consumer", sa.Text), ("job_id", sa.Text)):
        op.alter_column("audit_log", name, existing_type=kind(), nullable=False, schema=schema)
    for name in ("message_sha256", "tenant"):
        op.drop_column("audit_log", name, schema=schema)
