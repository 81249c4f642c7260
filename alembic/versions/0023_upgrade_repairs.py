"""Record the tenants of audit rows written before 0011, and repair ordering keys that 0006 did not renumber.

Locks: none on existing tables, unless an ordering key needs repair. Relays and ordered jobs then wait for it.

Earlier releases run on it unchanged.
"""

import sqlalchemy as sa

from alembic import op

revision = "0023"
down_revision = "0022"
branch_labels = None
depends_on = None

# Filling in audit_log.tenant would break the rows' seals. If the dead letter was pruned, a later row may have it.
TENANTS = """
INSERT INTO {schema}.audit_tenants (letter_id, tenant)
SELECT a.letter_id, min(coalesce(d.tenant, a.tenant))
FROM {schema}.audit_log a LEFT JOIN {schema}.dead_letters d ON d.id = a.letter_id
WHERE a.letter_id IS NOT NULL GROUP BY a.letter_id
HAVING bool_or(a.tenant IS NULL) AND min(coalesce(d.tenant, a.tenant)) IS NOT NULL
"""
# Blocking dead letters with waiting jobs that follow them by (xid, sequence) but precede them by sequence alone.
# Positions written under the later rule have xid 3. A replayed or edited job is entitled to its earlier position.
OVERTAKEN = """
SELECT p.letter_id, min(i.sequence) - 1 AS sequence
FROM {schema}.order_places p
JOIN {schema}.dead_letters d ON d.id = p.letter_id AND d.resolved_at IS NULL
JOIN {schema}.inbox i ON i.service = p.service AND i.ordering_key = p.ordering_key
    AND i.sequence < p.sequence AND i.xid > p.xid AND i.letter_id IS NULL AND i.created_at <= d.created_at
WHERE p.blocks AND p.xid <> '3' GROUP BY p.letter_id
"""
REPAIR = f"""
DO $$ BEGIN
    IF EXISTS ({OVERTAKEN}) THEN
        LOCK TABLE {{schema}}.order_places IN ACCESS EXCLUSIVE MODE;
        WITH overtaken AS ({OVERTAKEN}), replays AS (
            UPDATE {{schema}}.inbox i SET sequence = o.sequence FROM overtaken o WHERE i.letter_id = o.letter_id
        )
        UPDATE {{schema}}.order_places p SET sequence = o.sequence FROM overtaken o WHERE p.letter_id = o.letter_id;
    END IF;
END $$
"""


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    op.create_table(
        "audit_tenants",
        sa.Column("letter_id", sa.BigInteger, autoincrement=False),
        sa.Column("tenant", sa.Text, nullable=False),
        sa.PrimaryKeyConstraint("letter_id", name="audit_tenants_pkey"),
        schema=schema,
    )
    for statement in (TENANTS, REPAIR):
        op.execute(statement.format(schema=f'"{schema}"'))


def downgrade() -> None:
    op.drop_table("audit_tenants", schema=op.get_context().version_table_schema)
