"""Add leases, an index of the jobs that wait for one, and the fences of `once()`.

Locks: inbox SHARE, which blocks its writers while the index is built.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa

from alembic import op

revision = "0030"
down_revision = "0029"
branch_labels = None
depends_on = None

# Returns the capacity of each released or asked name that has waiters. A release that a crash undoes expires instead.
RELEASE = """
CREATE FUNCTION {schema}.release_leases(_service text, _run bigint, _only text, _asked jsonb) RETURNS jsonb
LANGUAGE plpgsql SET enable_seqscan = off SET enable_sort = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    _ text := set_config('synchronous_commit', 'off', true);
    _name text;
    _capacity integer;
BEGIN
    FOR _name, _capacity IN
        DELETE FROM {schema}.holders WHERE generation = _run AND name = coalesce(_only, name) RETURNING name, capacity
    LOOP
        _asked := jsonb_build_object(_name, _capacity) || _asked;
    END LOOP;
    FOR _name IN SELECT jsonb_object_keys(_asked) LOOP
        PERFORM FROM {schema}.inbox WHERE service = _service AND starts_with(relay_error, 'waits for: ')
            AND relay_error = 'waits for: ' || _name AND available_at <= now() ORDER BY created_at LIMIT 1;
        IF NOT FOUND THEN
            _asked := _asked - _name;
        END IF;
    END LOOP;
    RETURN nullif(_asked, '{{}}');
END $$
"""


def upgrade() -> None:
    schema = op.get_context().version_table_schema
    now = sa.text("now()")
    op.create_table(
        "holders",
        sa.Column("generation", sa.BigInteger),
        sa.Column("name", sa.Text),
        *(sa.Column(name, sa.Text, nullable=False) for name in ("service", "consumer", "job_id", "task", "worker")),
        sa.Column("tenant", sa.Text),
        sa.Column("capacity", sa.Integer, nullable=False),
        sa.Column("acquired_at", sa.DateTime(timezone=True), nullable=False, server_default=now),
        sa.Column("expires_at", sa.DateTime(timezone=True), nullable=False),
        sa.Column("arrived_at", sa.DateTime(timezone=True)),
        sa.PrimaryKeyConstraint("generation", "name", name="holders_pkey"),
        schema=schema,
    )
    op.create_index("holders_name_idx", "holders", ["service", "name"], schema=schema)
    op.create_index("holders_job_idx", "holders", ["job_id"], schema=schema)
    op.create_index("holders_expiry_idx", "holders", ["service", "expires_at"], schema=schema)
    # The table is nearly empty, and truncating it would lock out the workers.
    op.execute(f'ALTER TABLE "{schema}".holders SET (vacuum_truncate = false)')
    op.create_table(
        "once_fences",
        *(sa.Column(name, sa.Text) for name in ("service", "job_id", "consumer", "name")),
        sa.Column("run", sa.BigInteger, nullable=False),
        sa.Column("created_at", sa.DateTime(timezone=True), nullable=False, server_default=now),
        sa.PrimaryKeyConstraint("service", "job_id", "consumer", "name", name="once_fences_pkey"),
        schema=schema,
    )
    op.create_index(
        "inbox_waiters_idx",
        "inbox",
        ["service", "relay_error", "created_at"],
        schema=schema,
        postgresql_where=sa.text("starts_with(relay_error, 'waits for: ')"),
    )
    op.execute(RELEASE.format(schema=f'"{schema}"'))


def downgrade() -> None:
    schema = op.get_context().version_table_schema
    op.execute(f'DROP FUNCTION "{schema}".release_leases')
    op.drop_index("inbox_waiters_idx", schema=schema)
    for table in ("once_fences", "holders"):
        op.drop_table(table, schema=schema)
