"""Add the tripwire, a deferred trigger that rejects any COMMIT of a job's transaction but the harness's own.

Locks: none on existing tables.

Earlier releases work with it unchanged.
"""

import sqlalchemy as sa

from alembic import op

revision = "0034"
down_revision = "0033"
branch_labels = None
depends_on = None

# `harness.db.tripwire` describes the protocol. SECURITY DEFINER, because a handler may switch to any role. A row is
# only needed to queue the trigger, so it is deleted at once.
OPTIONS = "LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off"
SET = """
CREATE FUNCTION {schema}.set_tripwire() RETURNS void {options} AS $$
DECLARE
    _open integer := nullif(current_setting('harness.open_jobs', true), '');
    _ text := set_config('harness.open_jobs', (coalesce(_open, 0) + 1)::text, true);
    _row tid;
BEGIN
    IF _open IS NULL THEN
        INSERT INTO {schema}.tripwires DEFAULT VALUES RETURNING ctid INTO _row;
        DELETE FROM {schema}.tripwires WHERE ctid = _row;
    END IF;
END $$
"""
CHECK = """
CREATE FUNCTION {schema}.check_tripwire() RETURNS trigger {options} AS $$
DECLARE
    _open text := current_setting('harness.open_jobs', true);
    _ text;
    _callers text;
    _row tid;
BEGIN
    IF _open IS NULL THEN  -- no job has run on this connection, as on a subscriber
        RETURN NULL;
    ELSIF _open = '0' THEN
        _ := set_config('harness.open_jobs', '', true);
        RETURN NULL;
    END IF;
    IF current_setting('transaction_read_only')::boolean THEN
        -- A function has fired it, so this is no COMMIT. Until the block is rolled back, another one is only detected.
        GET DIAGNOSTICS _callers = PG_CONTEXT;
        IF strpos(_callers, chr(10)) > 0 THEN
            RETURN NULL;
        END IF;
    END IF;
    -- SET CONSTRAINTS ... IMMEDIATE fires this trigger too. Only then does another row fire it again at once.
    _ := set_config('harness.open_jobs', '0', true);
    INSERT INTO {schema}.tripwires DEFAULT VALUES RETURNING ctid INTO _row;
    IF current_setting('harness.open_jobs') = '0' THEN
        RAISE invalid_transaction_termination USING MESSAGE = 'only the harness may commit the transaction of a job';
    END IF;
    DELETE FROM {schema}.tripwires WHERE ctid = _row;
    SET CONSTRAINTS {schema}.tripwire DEFERRED;
    PERFORM {schema}.set_tripwire();
    _ := set_config('harness.open_jobs', _open, true);
    RETURN NULL;
END $$
"""


def upgrade() -> None:
    name = op.get_context().version_table_schema
    schema = f'"{name}"'
    # It cannot be UNLOGGED, which would keep the workers of earlier releases from starting.
    op.create_table("tripwires", sa.Column("unused", sa.Boolean), schema=name)
    # Truncating it would lock out the workers. In a publication, DELETE needs a replica identity.
    op.execute(f"ALTER TABLE {schema}.tripwires SET (vacuum_truncate = false), REPLICA IDENTITY FULL")
    for function in (SET, CHECK):
        op.execute(function.format(schema=schema, options=OPTIONS))
    op.execute(
        f"CREATE CONSTRAINT TRIGGER tripwire AFTER INSERT ON {schema}.tripwires DEFERRABLE INITIALLY DEFERRED "
        f"FOR EACH ROW EXECUTE FUNCTION {schema}.check_tripwire()"
    )
    # A handler may set session_replication_role, which disables other triggers.
    op.execute(f"ALTER TABLE {schema}.tripwires ENABLE ALWAYS TRIGGER tripwire")


def downgrade() -> None:
    name = op.get_context().version_table_schema
    op.drop_table("tripwires", schema=name)
    op.execute(f'DROP FUNCTION "{name}".check_tripwire, "{name}".set_tripwire')
