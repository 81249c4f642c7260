"""Add the SQL function `queue_depth`, which autoscalers call.

Locks: none on tables.

Earlier releases work with it unchanged.
"""

from alembic import op

revision = "0049"
down_revision = "0048"
branch_labels = None
depends_on = None

FUNCTION = """
CREATE FUNCTION {schema}.queue_depth(service text, queue text, most integer DEFAULT 10000) RETURNS bigint
LANGUAGE sql STABLE AS $$
    SELECT count(*) FROM (
        SELECT FROM {schema}.inbox i
        WHERE i.service IN (queue_depth.service, queue_depth.service || '/outbox')
            AND i.queue IN (queue_depth.queue, '(exchange)') AND coalesce(i.leased_until, i.available_at) <= now()
        UNION ALL
        SELECT FROM {schema}.inbox i
        WHERE i.service IN (queue_depth.service, queue_depth.service || '/outbox')
            AND i.queue = queue_depth.queue AND i.leased_until > now() AND i.relay_error IS NULL
        LIMIT most
    ) messages
$$
"""


def upgrade() -> None:
    op.execute(FUNCTION.format(schema=f'"{op.get_context().version_table_schema}"'))


def downgrade() -> None:
    op.execute(f'DROP FUNCTION "{op.get_context().version_table_schema}".queue_depth')
