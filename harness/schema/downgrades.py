"""Count the data that a downgrade would drop."""

import re

from sqlalchemy import text

from harness.core.text import pluralize
from harness.db.database import Database
from harness.schema.migrations import migration_sql

#: Rows after which counting a table stops.
MAX_COUNTED = 1_000_000
#: The tables whose loss matters most, each with the rows that count and their name.
_NAMED = {
    "inbox": ("true", "waiting task"),
    "tracked_runs": ("true", "unfinished tracked run"),
    "dead_letters": ("resolved_at IS NULL", "open dead letter"),
    "processed_jobs": ("true", "fence"),
    "audit_log": ("true", "audit record"),
}


def describe_dropped(database: Database, schema: str, current: str, target: str) -> list[str]:
    """Return a phrase such as "3 waiting tasks" for each table with rows that the downgrade drops, in any service.

    Raises CommandError if there is no path between the revisions.
    """
    script = migration_sql(schema, None if target == "base" else target, current)
    tables = set(re.findall(rf'CREATE TABLE "?{schema}"?\.(\w+)', script)) - {"harness_version"}
    phrases = []
    with database.engine.connect() as connection:
        for table in (*(name for name in _NAMED if name in tables), *sorted(tables - _NAMED.keys())):
            if connection.scalar(text("SELECT to_regclass(:name)"), {"name": f"{schema}.{table}"}) is None:
                continue  # a later migration has dropped it
            rows, noun = _NAMED.get(table, ("true", f"{table} row"))
            query = f"SELECT count(*) FROM (SELECT FROM {schema}.{table} WHERE {rows} LIMIT {MAX_COUNTED}) found"
            if count := connection.scalar(text(query)):
                phrases.append(("at least " if count == MAX_COUNTED else "") + pluralize(count, noun))
    return phrases
