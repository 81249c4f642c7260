"""Count a case's effects, dead letters, waiting jobs and lost jobs."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field

from tests.campaigns.failures.case import Case
from tests.campaigns.failures.rig import Rig

#: Seconds without a delivery or an effect after which plain Celery is finished, if the broker holds nothing.
QUIET = 5.0
#: Dead letter reasons that apply to one delivery. The job itself may be done.
DELIVERY_REASONS = "('too_old', 'conflict')"


@dataclass(frozen=True)
class Row:
    """The result of a case on one side and broker. `fault` describes any unexpected outcome."""

    case: Case
    side: str
    broker: str
    sent: int = 0
    effects: int = 0
    letters: int = 0
    waiting: int = 0
    dropped: int = 0
    lost: int = 0
    doubled: int = 0
    without_evidence: int = 0
    deliveries: int = 0
    worker_ended: bool = False
    fault: str = ""
    seconds: float = 0.0
    reasons: dict[str, int] = field(default_factory=dict)

    @property
    def bad(self) -> bool:
        return bool(self.lost or self.doubled or self.without_evidence or self.fault)


@dataclass
class Counter:
    """Counts the rows and deliveries added since the case began."""

    rig: Rig
    case: Case

    def __post_init__(self) -> None:
        self.first_effect = self._last("ledger")
        self.first_letter = self._last("core.dead_letters")
        self.first_delivery = self.rig.deliveries()
        self.began = time.monotonic()

    def _last(self, table: str) -> int:
        return int(self.rig.state.sql(f"SELECT coalesce(max(id), 0) FROM {table}")[0][0])

    def effects(self) -> dict[str, int]:
        """Count the effects per task and job."""
        rows = self.rig.state.sql(
            "SELECT job_id, task, count(*) AS n FROM ledger WHERE id > :first GROUP BY 1, 2", first=self.first_effect
        )
        return {f"{row.task} {row.job_id}": row.n for row in rows}

    def letters(self) -> dict[str, int]:
        """Count the open dead letters by reason."""
        rows = self.rig.state.sql(
            "SELECT reason, count(*) AS n FROM core.dead_letters WHERE id > :first AND resolved_at IS NULL GROUP BY 1",
            first=self.first_letter,
        )
        return {row.reason: row.n for row in rows}

    def contradictions(self) -> int:
        """Count the jobs that have both an effect and an open dead letter."""
        rows = self.rig.state.sql(
            "SELECT count(DISTINCT l.job_id) FROM ledger l JOIN core.dead_letters d ON d.job_id = l.job_id "
            f"AND d.task = l.task WHERE l.id > :first AND d.resolved_at IS NULL AND d.reason NOT IN {DELIVERY_REASONS}",
            first=self.first_effect,
        )
        return int(rows[0][0])

    # Waiting for completion

    def wait_for_harness(self) -> bool:
        """Wait for the expected results and an empty queue. Return False on timeout."""

        def as_expected() -> bool:
            return (
                len(self.effects()) >= self.case.effects
                and sum(self.letters().values()) >= sum(self.case.letters.values())
                and self.rig.inbox() == self.case.waiting
                and self.rig.left() == 0
            )

        return _wait_for(as_expected, self.case.seconds)

    def is_quiet(self) -> bool:
        """Wait for a second without deliveries, because RabbitMQ's queue length omits unacknowledged messages."""
        last, since = self.rig.deliveries(), time.monotonic()
        while time.monotonic() - since < 1.0:
            time.sleep(0.1)
            if (now := self.rig.deliveries()) != last and time.monotonic() - self.began < 2 * self.case.seconds:
                last, since = now, time.monotonic()
        return True

    def wait_for_plain(self) -> bool:
        """Wait as long as for the harness: until every job has its effect, or nothing is left that could run."""
        last, since = (-1, -1), time.monotonic()
        deadline = since + self.case.seconds
        while time.monotonic() < deadline:
            now = (self.rig.deliveries(), sum(self.effects().values()))
            if now != last:
                last, since = now, time.monotonic()
            has_exited = self.rig.worker is not None and not self.rig.worker.alive
            done = len(self.effects()) >= self.case.sent
            if time.monotonic() - since > (1.0 if done else QUIET) and (has_exited or self._is_empty()):
                return done
            time.sleep(0.1)
        return False

    def _is_empty(self) -> bool:
        try:
            return self.rig.left() == 0 and self.rig.held() == 0
        except Exception:  # the broker is temporarily unavailable
            return False

    def row(self, left: int, ended: bool, fault: str) -> Row:
        """Build the result. `left` is the number of messages in the broker when the worker stopped."""
        rig, case = self.rig, self.case
        effects = self.effects()
        letters = self.letters() if rig.harness else {}
        waiting = rig.inbox() if rig.harness else left
        missing = max(0, case.sent - len(effects) - sum(letters.values()) - waiting)
        evidence = min(missing, sum(case.letters.values())) if rig.harness else 0
        doubled = sum(count - 1 for count in effects.values()) + (self.contradictions() if rig.harness else 0)
        dropped = 0
        if not rig.harness:
            # A job is lost only if the harness completes it. Two payloads under one ID are two tasks to Celery.
            dropped = max(0, missing - max(0, case.effects - len(effects)))
            doubled = max(0, doubled - case.letters.get("conflict", 0))
        return Row(
            case,
            rig.side,
            rig.broker,
            sent=case.sent,
            effects=sum(effects.values()),
            letters=sum(letters.values()),
            waiting=waiting,
            dropped=dropped,
            lost=missing - evidence - dropped,
            doubled=doubled,
            without_evidence=evidence,
            deliveries=rig.deliveries() - self.first_delivery,
            worker_ended=ended,
            fault=fault or (self._unexpected(effects, letters, waiting) if rig.harness else ""),
            seconds=time.monotonic() - self.began,
            reasons=letters,
        )

    def _unexpected(self, effects: dict[str, int], letters: dict[str, int], waiting: int) -> str:
        case = self.case
        problems = []
        if sum(effects.values()) != case.effects:
            problems.append(f"{sum(effects.values())} effects instead of {case.effects}")
        if letters != dict(case.letters):
            problems.append(f"dead letters {letters} instead of {dict(case.letters)}")
        if waiting != case.waiting:
            problems.append(f"{waiting} waiting instead of {case.waiting}")
        return ", ".join(problems)


def _wait_for(condition: Callable[[], bool], seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        try:
            if condition():
                return True
        except Exception:  # a server is temporarily unavailable
            pass
        time.sleep(0.1)
    return False
