"""Add the tables behind the alerts for hung jobs, missed periodic tasks and queues without a worker.

Locks: none on existing tables.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa

from alembic import op

revision = "0042"
down_revision = "0041"
branch_labels = None
depends_on = None


def _time(name: str) -> sa.Column[object]:
    return sa.Column(name, sa.DateTime(timezone=True), nullable=False, server_default=sa.text("now()"))


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    op.create_table(
        "task_durations",
        *(sa.Column(name, sa.Text) for name in ("service", "task")),
        sa.Column("longest", sa.Double, nullable=False),
        sa.PrimaryKeyConstraint("service", "task", name="task_durations_pkey"),
        schema=schema,
    )
    op.create_table(
        "schedule_entries",
        *(sa.Column(name, sa.Text, nullable=False) for name in ("service", "name", "task", "schedule")),
        _time("watched_since"),
        _time("seen_at"),
        *(sa.Column(name, sa.DateTime(timezone=True)) for name in ("succeeded_at", "missed_at")),
        sa.PrimaryKeyConstraint("service", "name", name="schedule_entries_pkey"),
        schema=schema,
    )
    op.create_table(
        "unattended_queues",
        *(sa.Column(name, sa.Text) for name in ("service", "queue")),
        sa.Column("depth", sa.BigInteger, nullable=False),
        sa.Column("predates_upgrade", sa.Boolean, nullable=False),
        _time("since"),
        _time("seen_at"),
        sa.PrimaryKeyConstraint("service", "queue", name="unattended_queues_pkey"),
        schema=schema,
    )
    # The row without a name tells a service that is already in use to ignore the queues that it finds abandoned.
    op.execute(
        f'INSERT INTO "{schema}".unattended_queues (service, queue, depth, predates_upgrade) '
        f"SELECT service, '', 0, true FROM (SELECT service FROM \"{schema}\".workers "
        f"UNION SELECT service FROM \"{schema}\".presence WHERE strpos(service, '/') = 0) services"
    )


def downgrade() -> None:
    for table in ("unattended_queues", "schedule_entries", "task_durations"):
        op.drop_table(table, schema=op.get_context().version_table_schema)
