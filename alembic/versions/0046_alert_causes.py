"""Record which alert explains which, share large counts between processes, and index what periodic queries read.

Locks: alerts ACCESS EXCLUSIVE, causes ACCESS EXCLUSIVE, schedule_entries ACCESS EXCLUSIVE and task_durations ACCESS
EXCLUSIVE, for changes to the catalog only. alerts SHARE. dead_letters SHARE if it is small and idle. Otherwise the
index is built concurrently. bulk_acts SHARE if it is small and idle. Otherwise the index is built concurrently.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import JSONB

from alembic import op
from harness.schema.index_builds import create_index

revision = "0046"
down_revision = "0045"
branch_labels = None
depends_on = None

TIME = sa.DateTime(timezone=True)
#: In the order in which an alert pass locks the tables.
COLUMNS = (
    ("causes", "is_expected", sa.Boolean()),
    ("alerts", "explained_by", sa.Text()),
    ("alerts", "held_until", TIME),
    ("task_durations", "runs", sa.BigInteger()),
    ("schedule_entries", "queue", sa.Text()),
)


def upgrade() -> None:
    unreported = "(service, updated_at) WHERE status = 'pending_review' AND alerted_at IS NULL"
    create_index("dead_letters_unreported_idx", "dead_letters", unreported)
    swept = "(service, task, id) WHERE status = 'pending_review' AND surfaced IS NULL AND reason <> 'revoked'"
    create_index("dead_letters_sweep_idx", "dead_letters", swept)
    create_index("bulk_acts_settled_idx", "bulk_acts", "(service, settled_at)")
    schema = op.get_context().version_table_schema
    for table, name, kind in COLUMNS:
        op.add_column(table, sa.Column(name, kind), schema=schema)
    closed = sa.text("closed_at IS NOT NULL")
    op.create_index("alerts_closed_idx", "alerts", ["service", "closed_at"], schema=schema, postgresql_where=closed)
    op.create_table(
        "alert_passes",
        sa.Column("service", sa.Text),
        sa.Column("seen_at", TIME, nullable=False, server_default=sa.text("now()")),
        sa.Column("resumed_at", TIME),
        sa.Column("broker_silent_since", TIME),
        sa.Column("queues", JSONB, nullable=False, server_default=sa.text("'{}'::jsonb")),
        sa.PrimaryKeyConstraint("service", name="alert_passes_pkey"),
        schema=schema,
    )
    op.create_table(
        "shared_counts",
        sa.Column("service", sa.Text),
        sa.Column("name", sa.Text),
        sa.Column("groups", JSONB, nullable=False),
        sa.Column("counted_at", TIME, nullable=False),
        sa.Column("expires_at", TIME, nullable=False),
        sa.PrimaryKeyConstraint("service", "name", name="shared_counts_pkey"),
        schema=schema,
    )


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    for table in ("shared_counts", "alert_passes"):
        op.drop_table(table, schema=schema)
    for table, name, _ in COLUMNS:
        op.drop_column(table, name, schema=schema)
    for index in (
        "alerts_closed_idx",
        "bulk_acts_settled_idx",
        "dead_letters_sweep_idx",
        "dead_letters_unreported_idx",
    ):
        op.drop_index(index, schema=schema)
