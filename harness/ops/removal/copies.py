"""Empty a copy of a database, so that its workers do not repeat the work that waits in the original."""

from sqlalchemy import Table, text
from sqlalchemy.orm import Session

from harness.core.errors import Refused
from harness.maintenance.replay import check_reason
from harness.ops.access.identity import Permission
from harness.ops.access.scope import Collaborator
from harness.ops.errors import requiring_audit
from harness.schema import capabilities
from harness.schema.tables import Tables
from harness.store.audit import Action
from harness.store.monitoring.heartbeats import RECEIVER, RELAY, WATCH
from harness.store.state import ALIVE

#: For each kind of pending work: its table, its rows, and the change that stops it, or None to delete them.
_PENDING = {
    "waiting_tasks": ("inbox", "true", None),
    "tracked_runs": ("tracked_runs", "true", None),
    "leases": ("holders", "true", None),
    "unique_keys": ("unique_jobs", "true", None),
    "alert_notifications": ("alert_deliveries", "sent_at IS NULL", None),
    "bulk_operations": ("bulk_acts", "state = 'running'", "state = 'cancelled', ended_at = now()"),
    "replayable_dead_letters": (
        "dead_letters",
        "resolved_at IS NULL AND surfaced IS NULL",
        "surfaced = 'copied from another database'",
    ),
}


class CopyEmptier(Collaborator):
    """Stop the pending work of every service in the schema. This requires every permission."""

    def count(self, database: str) -> dict[str, int]:
        """Count what `empty` would stop. Raises Refused unless the database has this name."""
        with self.scope.begin() as session:
            self._authorize(session, database)
            return {
                kind: session.execute(text(f"SELECT count(*) FROM {self._qualify(table)} WHERE {rows}")).scalar_one()
                for kind, (table, rows, _) in _PENDING.items()
            }

    def check(self, database: str, reason: str) -> None:
        """Raise Refused if `empty` would."""
        check_reason(reason)
        with self.scope.begin() as session:
            self._authorize(session, database)
            if live := find_live_services(session, self.store.tables):
                raise Refused(
                    f"Nothing was changed: processes of {', '.join(live)} have used this database in the last {ALIVE} "
                    "seconds. If it is a copy, stop its workers and wait that long."
                )

    @requiring_audit()
    def empty(self, database: str, reason: str) -> dict[str, int]:
        """Stop the pending work in one transaction, and return the counts. The fences stay.

        Raises:
            Refused: The database has another name, or a worker is live. Nothing was changed.
        """
        self.check(database, reason)
        reason = reason.strip()
        with self.scope.begin() as session:
            counts = {}
            for kind, (table, rows, change) in _PENDING.items():
                name = self._qualify(table)
                statement = f"DELETE FROM {name}" if change is None else f"UPDATE {name} SET {change}"
                counts[kind] = session.connection().execute(text(f"{statement} WHERE {rows}")).rowcount
            self.scope.audit_action(session, Action.emptied, reason, database=database, **counts)
        return counts

    def _authorize(self, session: Session, database: str) -> None:
        self.scope.require_everything(*Permission)
        if (actual := session.scalar(text("SELECT current_database()"))) != database:
            raise Refused(f"Nothing was changed: the app's database is {actual!r}, not {database!r}.")

    def _qualify(self, table: str) -> str:
        found: Table = getattr(self.store.tables, table)
        return found.fullname


def find_live_services(session: Session, tables: Tables) -> list[str]:
    """Return the services whose workers, relays, receivers or watch processes have reported recently."""
    roles = f"'{RELAY}', '{RECEIVER}', '{WATCH}'"
    signs = [
        f"SELECT service, seen_at FROM {tables.workers.fullname}",
        f"SELECT service, seen_at FROM {tables.presence.fullname} WHERE role IN ({roles})",
    ]
    if capabilities.has(session, tables.feeds, "SELECT"):
        signs.append(f"SELECT service, seen_at FROM {tables.feeds.fullname}")
    query = f"""SELECT DISTINCT split_part(service, '/', 1) FROM ({" UNION ALL ".join(signs)}) signs
        WHERE seen_at > now() - interval '{ALIVE} s' ORDER BY 1"""
    return list(session.scalars(text(query)))
