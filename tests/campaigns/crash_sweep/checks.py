"""Invariants that must hold throughout each job and at its end."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psycopg2
from psycopg2.extras import NamedTupleCursor

from tests.rigs.workers import State

#: Finds violations in one statement, and so in one snapshot. `pruned` lists jobs whose fences may be deleted.
#: A job in parts ends with `job.commit()`, after which a kill leaves a dead letter under an ID of its own.
VIOLATIONS = """
SELECT job_id, coalesce(effects, 0) AS effects, f.state, coalesce(open, 0) AS open_letters, letters, rows
FROM (SELECT job_id, count(*) AS effects FROM ledger GROUP BY job_id) l
FULL JOIN core.processed_jobs f USING (job_id)
LEFT JOIN (SELECT job_id, count(*) AS letters, count(*) FILTER (WHERE resolved_at IS NULL) AS open
           FROM core.dead_letters GROUP BY job_id) d USING (job_id)
LEFT JOIN (SELECT job_id, count(*) AS rows FROM core.inbox GROUP BY job_id) i USING (job_id)
WHERE job_id NOT IN (SELECT job_id FROM pruned UNION SELECT job_id || '#after-commit' FROM parts) AND (
    coalesce(effects, 0) <> CASE WHEN f.state = 'done' AND f.consumer NOT LIKE '%/own_commits' THEN 1 ELSE 0 END
    OR (f.state = 'done' AND open > 0)
    OR (f.state IN ('waiting', 'claimed') AND rows IS NULL)
    OR (f.state = 'dead' AND letters IS NULL))
"""


def prepare(state: State) -> None:
    """Create the tables for checkpoints, external calls and pruned jobs."""
    state.sql("CREATE TABLE IF NOT EXISTS parts (job_id text, part int)")
    state.sql("CREATE TABLE IF NOT EXISTS calls (job_id text)")
    state.sql("CREATE TABLE IF NOT EXISTS pruned (job_id text PRIMARY KEY)")


class InvariantMonitor:
    """Polls the invariants on its own connection. `broken` holds the first violation of each job."""

    def __init__(self, url: str, every: float = 0.03) -> None:
        self.state, self.every = State(url), every
        prepare(self.state)
        self._connection = psycopg2.connect(url, cursor_factory=NamedTupleCursor)
        self._connection.autocommit = True
        self._cursor = self._connection.cursor()
        # Planning takes six times as long as executing, so prepare the statement.
        self._cursor.execute(f"PREPARE look AS {VIOLATIONS}")
        self.broken: dict[str, str] = {}
        self.polls = 0

    def poll(self) -> None:
        """Check the invariants once."""
        self._cursor.execute("EXECUTE look")
        rows: list[Any] = self._cursor.fetchall()
        for row in rows:
            self.broken.setdefault(row.job_id, _describe(row))
        self.polls += 1

    @contextmanager
    def running(self) -> Iterator[InvariantMonitor]:
        over = threading.Event()
        errors: list[BaseException] = []

        def watch() -> None:
            try:
                while not over.wait(self.every):
                    self.poll()
            except BaseException as error:
                errors.append(error)

        thread = threading.Thread(target=watch, name="watch")
        thread.start()
        try:
            yield self
        finally:
            over.set()
            thread.join()
            self.close()
        if errors:
            raise errors[0]

    def close(self) -> None:
        self._connection.close()
        self.state.close()


def _describe(row: Any) -> str:
    return ", ".join(f"{name}={value}" for name, value in row._asdict().items())
