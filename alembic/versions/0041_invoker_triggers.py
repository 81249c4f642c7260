"""Run the dead letters' triggers as the writing role if it has their privileges, to survive a new table owner.

Locks: dead_letters SHARE ROW EXCLUSIVE and audit_log SHARE ROW EXCLUSIVE, briefly.

Earlier releases work with it unchanged.
"""

from alembic import op

revision = "0041"
down_revision = "0040"
branch_labels = None
depends_on = None

# A SECURITY DEFINER function keeps its owner when the tables get a new one, and then has no privileges on them. So each
# trigger gets a twin that runs a copy of its function as the invoker. Their conditions let exactly one of the two fire.
COPY = """
DO $copy$ BEGIN
    EXECUTE replace(
        replace(pg_get_functiondef('{schema}.{name}'::regproc), '.{name}()', '.{name}_as_invoker()'),
        'SECURITY DEFINER', 'SECURITY INVOKER'
    );
END $copy$
"""
NEEDS = {
    "keep_dead_letter": (("dead_letters", "SELECT"), ("audit_messages", "INSERT")),
    "note_dead_letter": (
        ("dead_letter_changes", "INSERT"),
        ("dead_letter_changes", "DELETE"),
        ("cause_tenants", "UPDATE"),
    ),
}
COUNTED = "(_.status, _.resolved_at, _.surfaced, _.replays, _.consumer, _.reason, _.fingerprint, _.tenant)"
CHANGED = f"{COUNTED.replace('_.', 'OLD.')} IS DISTINCT FROM {COUNTED.replace('_.', 'NEW.')}"
#: The suffix of each trigger's name, its function, events, table, level and condition.
TRIGGERS = (
    ("", "note_dead_letter", "AFTER INSERT OR DELETE", "dead_letters", "ROW", ""),
    ("_update", "note_dead_letter", "AFTER UPDATE", "dead_letters", "ROW", CHANGED),
    ("_truncate", "note_dead_letter", "AFTER TRUNCATE", "dead_letters", "STATEMENT", ""),
    ("", "keep_dead_letter", "BEFORE INSERT", "audit_log", "ROW", "NEW.letter_id IS NOT NULL"),
)


def create_triggers(schema: str, twin: str, condition: str) -> None:
    for suffix, name, events, table, level, when in TRIGGERS:
        may_write = " AND ".join(f"has_table_privilege('{schema}.{t}'::regclass, '{p}')" for t, p in NEEDS[name])
        terms = " AND ".join(filter(None, (when, condition.format(may_write))))
        op.execute(
            f"CREATE OR REPLACE TRIGGER {name}{suffix}{twin} {events} ON {schema}.{table} FOR EACH {level} "
            f"{terms and f'WHEN ({terms})'} EXECUTE FUNCTION {schema}.{name}{twin}()"
        )


def upgrade() -> None:
    schema = f'"{op.get_context().version_table_schema}"'
    for name in NEEDS:
        op.execute(COPY.format(schema=schema, name=name))
    create_triggers(schema, "", "NOT ({})")
    create_triggers(schema, "_as_invoker", "{}")


def downgrade() -> None:
    schema = f'"{op.get_context().version_table_schema}"'
    for name in NEEDS:
        op.execute(f"DROP FUNCTION {schema}.{name}_as_invoker CASCADE")
    create_triggers(schema, "", "")
