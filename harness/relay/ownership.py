"""Whose workers take a row on `harness://`.

As on a broker, any service may send to a queue. But a service that has ever had a worker for a queue *claims* it, and
then keeps its own rows there. The claims are the queues in its `Catalog`.
"""

from weakref import WeakKeyDictionary

from sqlalchemy import Engine

from harness.db.dbapi.direct import DirectSql
from harness.schema.tables import Tables
from harness.store.monitoring.cooldowns import Cooldown, build_pages_read


def build_claims(tables: Tables, service: str, queue: str | None = None) -> str:
    """Return the condition that a service claims `queue`, or any queue. Both are SQL expressions."""
    is_listed = "" if queue is None else f" AND claim.status -> 'queues' ? {queue}"
    return (
        f"EXISTS (SELECT FROM {tables.workers.fullname} claim WHERE claim.service = {service} || '/tasks'{is_listed})"
    )


def build_senders(tables: Tables) -> str:
    """Return a query for the `name` of each service that has rows. It reads one index entry for each."""
    inbox = tables.inbox.fullname
    return f"""
        WITH RECURSIVE owners (name) AS (
            SELECT min(service) FROM {inbox} UNION ALL
            SELECT (SELECT min(service) FROM {inbox} WHERE service > name) FROM owners WHERE name IS NOT NULL
        ) SELECT DISTINCT split_part(name, '/', 1) AS name FROM owners WHERE name IS NOT NULL"""


class Senders:
    """The result of `build_senders`, for periodic work. While that query is dear, a process reuses its last result."""

    def __init__(self, tables: Tables) -> None:
        pages = build_pages_read(tables)
        self._query = f"SELECT {pages}, ARRAY({build_senders(tables)}), {pages}"
        self._known: WeakKeyDictionary[Engine, tuple[list[str], Cooldown]] = WeakKeyDictionary()

    def find(self, sql: DirectSql) -> list[str]:
        """Return the names of the services that have rows."""
        names, cooldown = self._known.get(sql.engine) or ([], Cooldown())
        if cooldown.is_over:
            before, names, after = sql.first_row(self._query, {})
            cooldown.begin(after - before)
            self._known[sql.engine] = names, cooldown
        return names
