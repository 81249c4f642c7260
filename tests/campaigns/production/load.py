"""Send a seeded mix of jobs as fast as the workers finish them, and account for each one."""

from __future__ import annotations

import random
import time
from dataclasses import dataclass
from typing import Any

from tests.campaigns.production.tasks import Tasks
from tests.rigs.workers import State

#: The weights of the kinds of job. `direct` goes through the broker, and the others are enqueued.
MIX = {"plain": 620, "direct": 100, "scheduled": 100, "ordered": 100, "retried": 40, "locked": 39, "dead": 1}
ORDERING_KEYS, LOCKS = 200, 3


@dataclass(frozen=True)
class Shape:
    """The size of a run. `window` is the most jobs that are due and unfinished, and the times are in seconds."""

    jobs: int = 1_000_000
    tenants: int = 10_000
    window: int = 1000
    longest_countdown: float = 10.0
    lease: float = 30.0

    @property
    def leaves(self) -> int:
        """The plain tasks that the fan-out sends."""
        return self.jobs // 20

    @property
    def reminders(self) -> int:
        """The further jobs that are scheduled for after the run."""
        return self.jobs // 10


class Load:
    """Jobs are numbered from 0, and have their number as their ID. `pending` holds each unfinished one's due time."""

    def __init__(self, tasks: Tasks, state: State, shape: Shape, seed: int) -> None:
        self.tasks, self.state, self.shape, self.rng = tasks, state, shape, random.Random(f"load {seed}")
        self.sent = 0
        self.pending: dict[int, float] = {}
        #: The jobs that must end as dead letters.
        self.doomed: set[int] = set()

    @property
    def finished(self) -> int:
        return self.sent - len(self.pending)

    def schedule_reminders(self) -> None:
        for first in range(0, self.shape.reminders, 1000):
            numbers = range(first, min(first + 1000, self.shape.reminders))
            self._enqueue([self._address(self.tasks.work.s(-1 - n), -1 - n, countdown=30 * 86_400) for n in numbers])

    def top_up(self) -> None:
        """Note which jobs have finished, and send as many more as the window allows."""
        ended = """
            SELECT number FROM effects WHERE number = ANY(:numbers)
            UNION SELECT job_id::int FROM core.dead_letters WHERE resolved_at IS NULL"""
        for (number,) in self.state.sql(ended, numbers=list(self.pending)):
            self.pending.pop(number, None)
        now = time.time()
        room = self.shape.window - sum(due <= now for due in self.pending.values())
        calls = [self._next() for _ in range(min(room, self.shape.jobs - self.sent))]
        self._enqueue([call for call in calls if call is not None])

    def oldest_due(self) -> float:
        """Return the seconds for which the oldest unfinished job has been due."""
        now = time.time()
        return max(0.0, now - min(self.pending.values(), default=now))

    def check(self) -> dict[str, list[Any]]:
        """Return the jobs that break each promise. Kills may leave a job as a `crashed` dead letter."""
        queries = {
            "lost": """
                SELECT n FROM generate_series(0, :sent - 1) n
                EXCEPT SELECT number FROM effects EXCEPT SELECT job_id::int FROM core.dead_letters""",
            "doubled": """
                SELECT number FROM (
                    SELECT number FROM effects UNION ALL SELECT job_id::int FROM core.dead_letters
                ) ends GROUP BY number HAVING count(*) > 1""",
            "failed": """
                SELECT job_id::int FROM core.dead_letters
                WHERE reason <> 'crashed' AND job_id::int <> ALL(CAST(:doomed AS int[]))""",
            "early": "SELECT number FROM effects WHERE early OR number < 0",
            "overlapped": "SELECT number FROM effects WHERE overlapped",
            "out_of_order": """
                SELECT number FROM (
                    SELECT number, lag(number) OVER (PARTITION BY key ORDER BY id) AS previous
                    FROM effects WHERE key IS NOT NULL
                ) runs WHERE previous > number""",
            "lost_leaves": "SELECT n FROM generate_series(0, :leaves - 1) n EXCEPT SELECT number FROM fanned",
            "lost_reminders": """
                SELECT (-n)::text FROM generate_series(1, :reminders) n EXCEPT SELECT job_id FROM core.inbox""",
            "stuck": "SELECT job_id FROM core.inbox WHERE job_id NOT LIKE '-%'",
        }
        values = {"sent": self.sent, "doomed": list(self.doomed)}
        values |= {"leaves": self.shape.leaves, "reminders": self.shape.reminders}
        return {name: [row[0] for row in self.state.sql(query, **values)] for name, query in queries.items()}

    def _next(self) -> Any:
        """Return the next job's signature, or None if it has been sent through the broker."""
        rng, work, number, now = self.rng, self.tasks.work, self.sent, time.time()
        self.sent += 1
        self.pending[number] = now
        if number == self.shape.jobs // 20:
            return self._address(self.tasks.fan_out.s(number, self.shape.leaves), number)
        match rng.choices([*MIX], [*MIX.values()])[0]:
            case "direct":
                self._address(work.s(number), number).delay()
                return None
            case "scheduled":
                countdown = rng.uniform(0.1, 1) * self.shape.longest_countdown
                self.pending[number] = now + countdown
                return self._address(work.s(number, due=now + countdown), number, countdown=countdown)
            case "ordered":
                key = f"key{rng.randrange(ORDERING_KEYS)}"
                return self._address(work.s(number, "once" * (rng.random() < 0.02), key), number, ordering_key=key)
            case "retried":
                return self._address(work.s(number, "once"), number)
            case "locked":
                return self._address(self.tasks.locked.s(number, rng.randrange(LOCKS)), number)
            case "dead":
                self.doomed.add(number)
                return self._address(work.s(number, "always"), number)
        return self._address(work.s(number), number)

    def _address(self, call: Any, number: int, **options: Any) -> Any:
        """Give a job its ID and tenant. One tenant sends a fifth of all jobs."""
        tenant = 0 if self.rng.random() < 0.2 else self.rng.randrange(self.shape.tenants)
        return call.set(task_id=str(number), tenant=f"tenant{tenant}", **options)

    def _enqueue(self, calls: list[Any]) -> None:
        if calls:
            with self.tasks.sessions.begin() as session:
                self.tasks.harness.enqueue_many(session, calls)
