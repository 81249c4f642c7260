"""Make the SQL function `enqueue` store only times that Python can represent, as `harness.enqueue` does.

Locks: none on tables. The inbox rows that have other times, such as '-infinity', are updated.

Earlier releases work with it unchanged.
"""

from alembic import op

revision = "0036"
down_revision = "0035"
branch_labels = None
depends_on = None

EARLIEST, LATEST = "timestamptz '1970-01-01Z'", "timestamptz '9999-01-01Z'"


def _clamp(time: str) -> str:
    return f"CASE WHEN {time} IS NOT NULL THEN least(greatest({time}, {EARLIEST}), {LATEST}) END"


FIRST_WRITE = "    the_body := convert_to("
CLAMP = f"""    enqueue.eta := {_clamp("enqueue.eta")};
    enqueue.expires := {_clamp("enqueue.expires")};
    IF enqueue.delay > {LATEST} - clock_timestamp() THEN
        enqueue.eta := {LATEST};
        enqueue.delay := NULL;
    END IF;
"""


def _edit_enqueue(old: str, new: str) -> None:
    function = f"""pg_get_functiondef('"{op.get_context().version_table_schema}".enqueue'::regproc)"""
    op.execute(f"DO $do$ BEGIN EXECUTE replace({function}, $old${old}$old$, $new${new}$new$); END $do$")


def upgrade() -> None:
    _edit_enqueue(FIRST_WRITE, CLAMP + FIRST_WRITE)
    op.execute(f"""UPDATE "{op.get_context().version_table_schema}".inbox
        SET available_at = {_clamp("available_at")}, expires_at = {_clamp("expires_at")}
        WHERE least(available_at, expires_at) < {EARLIEST} OR greatest(available_at, expires_at) > {LATEST}""")


def downgrade() -> None:
    _edit_enqueue(CLAMP, "")
