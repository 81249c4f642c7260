"""Allow the dead letter reason `swallowed`.

Locks: dead_letters ACCESS EXCLUSIVE, briefly, to replace a constraint. On a large table the new one stays NOT VALID,
which avoids a scan. It only adds a value, so every existing row satisfies it.

Earlier releases work with it unchanged, but cannot read such dead letters. Only `harness_track_swallowed` writes them.
"""

from alembic import op

revision = "0035"
down_revision = "0034"
branch_labels = None
depends_on = None

REASONS = (
    "'invalid_payload', 'undecodable', 'unknown_task', 'permanent', 'exhausted', 'crashed', 'timed_out', 'not_ready', "
    "'too_old', 'conflict', 'expired', 'revoked', 'outcome_unknown', 'broker'"
)


def upgrade() -> None:
    _allow(f'"{op.get_context().version_table_schema}"', f"{REASONS}, 'swallowed'")


def downgrade() -> None:
    schema = f'"{op.get_context().version_table_schema}"'
    # Earlier releases keep this reason out of bulk replays too.
    op.execute(f"UPDATE {schema}.dead_letters SET reason = 'outcome_unknown' WHERE reason = 'swallowed'")
    causes = f"SELECT id FROM {schema}.causes WHERE reason = 'swallowed'"
    for table in ("cause_tenants", "cause_deaths"):
        op.execute(f"DELETE FROM {schema}.{table} WHERE cause_id IN ({causes})")
    for table in ("causes", "dead_letter_changes"):
        op.execute(f"DELETE FROM {schema}.{table} WHERE reason = 'swallowed'")
    _allow(schema, REASONS)


def _allow(schema: str, reasons: str) -> None:
    alter, name = f"ALTER TABLE {schema}.dead_letters", "CONSTRAINT dead_letters_reason_check"
    op.execute(f"{alter} DROP {name}, ADD {name} CHECK (reason IN ({reasons})) NOT VALID")
    is_small = f"pg_relation_size('{schema}.dead_letters') <= 4 * 1024 * 1024"
    op.execute(f"DO $$ BEGIN IF {is_small} THEN {alter} VALIDATE {name}; END IF; END $$")
