"""Add causes and their dead letter counts.

A trigger records each change of a dead letter in `dead_letter_changes`, which the `Causes` queries aggregate. Dead
letters written by earlier releases are therefore counted too, and their roles need no new privileges.

Locks: dead_letters SHARE ROW EXCLUSIVE, which blocks new dead letters while existing ones are counted.
"""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import JSONB

from alembic import op

revision = "0010"
down_revision = "0009"
branch_labels = None
depends_on = None

COUNTS = ("pending", "failed_again", "surfaced", "replaying", "resolved", "discarded")

INTO = """
INSERT INTO {schema}.dead_letter_changes
    (service, consumer, task, reason, fingerprint, error_type, tenant, state, surfaced, change, letter_id, died, at)
"""
WHAT = """
SELECT {row}.service, {row}.consumer, {row}.task, {row}.reason, {row}.fingerprint, {row}.error_type,
    coalesce({row}.tenant, ''),
    CASE WHEN {row}.status = 'discarded' THEN 'discarded' WHEN {row}.resolved_at IS NOT NULL THEN 'resolved'
        WHEN {row}.status = 'replayed' THEN 'replaying' WHEN {row}.replays > 0 THEN 'failed_again' ELSE 'pending' END,
    {row}.surfaced IS NOT NULL
"""
# Record one change: +1 for a dead letter's new state, or -1 for its old one.
NOTE = INTO + WHAT + ", {change}, {row}.id, {died}, now()"
# Backfill existing dead letters in aggregate. With a million of them, one row each would take ten times as long.
LAST = "CASE WHEN d.status = 'pending_review' AND d.replays > 0 THEN d.updated_at ELSE d.created_at END"
COUNT = f"""{INTO}{WHAT.format(row="d")}, count(*), max(d.id), true, min({LAST})
FROM {{schema}}.dead_letters d
GROUP BY 1, 2, 3, 4, 5, 6, 7, 8, 9, date_bin('5 min', {LAST}, timestamptz '2000-01-01 00:00+00')
"""

# SECURITY DEFINER, because a role that writes dead letters may have no privileges on this table.
FUNCTION = """
CREATE FUNCTION {schema}.note_dead_letter() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF TG_OP = 'TRUNCATE' THEN
        DELETE FROM {schema}.dead_letter_changes;
        UPDATE {schema}.cause_tenants SET {zeros};
        RETURN NULL;
    END IF;
    IF TG_OP <> 'INSERT' THEN {before}; END IF;
    IF TG_OP <> 'DELETE' THEN {after}; END IF;
    RETURN NULL;
END $$
"""
CHANGED = "({row}.status, {row}.resolved_at, {row}.surfaced, {row}.replays, {row}.consumer, {row}.reason, " \
    "{row}.fingerprint, {row}.tenant)"  # fmt: skip


def upgrade() -> None:
    name = op.get_context().version_table_schema
    schema = f'"{name}"'
    op.create_table(
        "causes",
        sa.Column("id", sa.BigInteger, sa.Identity(always=True)),
        *(
            sa.Column(column, sa.Text, nullable=False)
            for column in ("service", "consumer", "reason", "fingerprint", "task", "error_type")
        ),
        sa.Column("notes", JSONB, nullable=False, server_default=sa.text("'[]'::jsonb")),
        sa.Column("muted_until", sa.DateTime(timezone=True)),
        sa.Column("muted_by", sa.Text),
        sa.Column("muted_reason", sa.Text),
        sa.PrimaryKeyConstraint("id", name="causes_pkey"),
        sa.UniqueConstraint(
            "service", "consumer", "reason", "fingerprint", name="causes_service_consumer_reason_fingerprint_key"
        ),
        schema=name,
    )
    op.create_table(
        "cause_tenants",
        sa.Column("cause_id", sa.BigInteger, autoincrement=False),
        sa.Column("tenant", sa.Text),
        *(sa.Column(count, sa.BigInteger, nullable=False) for count in COUNTS),
        sa.Column("first_at", sa.DateTime(timezone=True)),
        sa.Column("died_at", sa.DateTime(timezone=True)),
        sa.Column("succeeded_at", sa.DateTime(timezone=True)),
        sa.Column("newest", sa.BigInteger),
        sa.Column("error_message", sa.Text),
        sa.PrimaryKeyConstraint("cause_id", "tenant", name="cause_tenants_pkey"),
        schema=name,
    )
    op.create_table(
        "cause_deaths",
        sa.Column("cause_id", sa.BigInteger, autoincrement=False),
        sa.Column("slot", sa.DateTime(timezone=True)),
        sa.Column("tenant", sa.Text),
        sa.Column("deaths", sa.BigInteger, nullable=False),
        sa.PrimaryKeyConstraint("cause_id", "slot", "tenant", name="cause_deaths_pkey"),
        schema=name,
    )
    op.create_table(
        "dead_letter_changes",
        sa.Column("id", sa.BigInteger, sa.Identity(always=True)),
        sa.Column("change", sa.Integer, nullable=False),
        *(
            sa.Column(column, sa.Text, nullable=False)
            for column in ("service", "consumer", "reason", "fingerprint", "task", "error_type", "tenant")
        ),
        sa.Column("letter_id", sa.BigInteger, nullable=False),
        sa.Column("state", sa.Text, nullable=False),
        sa.Column("surfaced", sa.Boolean, nullable=False),
        sa.Column("died", sa.Boolean, nullable=False),
        sa.Column("at", sa.DateTime(timezone=True), nullable=False),
        sa.PrimaryKeyConstraint("id", name="dead_letter_changes_pkey"),
        schema=name,
    )
    op.create_index("dead_letter_changes_service_idx", "dead_letter_changes", ["service", "id"], schema=name)
    died = "TG_OP = 'INSERT' OR OLD.status = 'replayed' AND NEW.status = 'pending_review'"
    op.execute(
        FUNCTION.format(
            schema=schema,
            zeros=", ".join(f"{count} = 0" for count in COUNTS),
            before=NOTE.format(schema=schema, change=-1, row="OLD", died="false").strip(),
            after=NOTE.format(schema=schema, change=1, row="NEW", died=died).strip(),
        )
    )
    trigger = f"ON {schema}.dead_letters FOR EACH ROW {{when}} EXECUTE FUNCTION {schema}.note_dead_letter()"
    op.execute("CREATE TRIGGER note_dead_letter AFTER INSERT OR DELETE " + trigger.format(when=""))
    changed = f"WHEN ({CHANGED.format(row='OLD')} IS DISTINCT FROM {CHANGED.format(row='NEW')})"
    op.execute("CREATE TRIGGER note_dead_letter_update AFTER UPDATE " + trigger.format(when=changed))
    op.execute(
        f"CREATE TRIGGER note_dead_letter_truncate AFTER TRUNCATE ON {schema}.dead_letters "
        f"FOR EACH STATEMENT EXECUTE FUNCTION {schema}.note_dead_letter()"
    )
    # The planner would sort all dead letters, which takes four times as long as a hash aggregate.
    op.execute("SET LOCAL enable_sort = off")
    op.execute(COUNT.format(schema=schema))
    op.execute("SET LOCAL enable_sort = on")


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    for trigger in ("note_dead_letter", "note_dead_letter_update", "note_dead_letter_truncate"):
        op.execute(f'DROP TRIGGER {trigger} ON "{schema}".dead_letters')
    op.execute(f'DROP FUNCTION "{schema}".note_dead_letter()')
    for table in ("dead_letter_changes", "cause_deaths", "cause_tenants", "causes"):
        op.drop_table(table, schema=schema)
