"""Let the audit log's copy of a new dead letter expire with it. The copies that are already stored stay.

Locks: audit_messages ACCESS EXCLUSIVE, briefly, to add a column; audit_log SHARE ROW EXCLUSIVE, to add a trigger.

Earlier releases work with it unchanged, and go on keeping every copy.
"""

from alembic import op

revision = "0054"
down_revision = "0053"
branch_labels = None
depends_on = None

# SECURITY DEFINER, because a worker's role may only read audit_messages.
EXPIRE = """
CREATE FUNCTION {schema}.expire_audit_message()
RETURNS trigger
LANGUAGE plpgsql
SECURITY DEFINER
SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    DELETE FROM {schema}.audit_messages m USING {schema}.audit_log a
    WHERE a.letter_id = NEW.letter_id AND NEW.details @> jsonb_build_object('audit_id', a.id)
      AND m.audit_id = a.id AND m.expires
      AND NOT EXISTS (SELECT FROM {schema}.dead_letters WHERE id = NEW.letter_id);
    RETURN NULL;
END $$
"""
TRIGGER = """
CREATE TRIGGER expire_audit_message AFTER INSERT ON {schema}.audit_log FOR EACH ROW
WHEN (NEW.action = 'erased' AND NOT has_table_privilege('{schema}.audit_messages'::regclass, 'DELETE'))
EXECUTE FUNCTION {schema}.expire_audit_message()
"""


def upgrade() -> None:
    schema = f'"{op.get_context().version_table_schema}"'
    op.execute(EXPIRE.format(schema=schema))
    # The trigger comes first, because a worker locks audit_log before audit_messages.
    op.execute(TRIGGER.format(schema=schema))
    op.execute(f"ALTER TABLE {schema}.audit_messages ADD COLUMN expires boolean")
    op.execute(f"ALTER TABLE {schema}.audit_messages ALTER COLUMN expires SET DEFAULT true")


def downgrade() -> None:
    schema = f'"{op.get_context().version_table_schema}"'
    op.execute(f"DROP TRIGGER expire_audit_message ON {schema}.audit_log")
    op.execute(f"DROP FUNCTION {schema}.expire_audit_message()")
    op.execute(f"ALTER TABLE {schema}.audit_messages DROP COLUMN expires")
