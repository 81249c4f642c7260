"""Read the results with plain SQL, independently of the harness."""

from collections import Counter
from dataclasses import dataclass
from typing import Any

from sqlalchemy import create_engine, text

from examples.demo_kit.plan import Line
from examples.demo_kit.running import Servers


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """The dead letter columns that the demo uses. It stays `open` until its job succeeds."""

    id: int
    job_id: str
    task: str
    reason: str
    attempts: int
    failures: int
    status: str
    error: str
    open: bool
    body: bytes


class State:
    """The tables of a run."""

    def __init__(self, servers: Servers) -> None:
        self._engine = create_engine(servers.database, isolation_level="AUTOCOMMIT")

    def close(self) -> None:
        self._engine.dispose()

    def ledger(self) -> Counter[Line]:
        """Count the occurrences of each ledger line."""
        rows = self._rows("SELECT delivery_id, repository, event, action, actor FROM entries")
        return Counter((row[0], row[1], row[2], row[3], row[4]) for row in rows)

    def totals(self) -> Counter[str]:
        """Return each account's total, omitting zeros."""
        return +Counter({row[0]: row[1] for row in self._rows("SELECT repository, activities FROM accounts")})

    def fences(self) -> dict[str, str]:
        """Map job IDs to their fence states."""
        return {row[0]: row[1] for row in self._rows("SELECT job_id, state FROM processed_jobs")}

    def waiting(self) -> int:
        """Count the jobs in the inbox."""
        return int(self._rows("SELECT count(*) FROM inbox")[0][0])

    def dead_letters(self) -> list[DeadLetter]:
        """Every dead letter, open or not, in order."""
        rows = self._rows(
            "SELECT id, job_id, task, reason, attempts, jsonb_array_length(failures) AS failures,"
            " status, error_type || ': ' || error_message AS error, resolved_at IS NULL AS open, body"
            " FROM dead_letters ORDER BY id"
        )
        return [DeadLetter(**{**row._mapping, "body": bytes(row.body)}) for row in rows]

    def audited(self) -> Counter[str]:
        """Count audit rows by action."""
        return Counter({row[0]: row[1] for row in self._rows("SELECT action, count(*) FROM audit_log GROUP BY action")})

    def _rows(self, statement: str) -> list[Any]:
        with self._engine.connect() as connection:
            return list(connection.execute(text(statement)))
