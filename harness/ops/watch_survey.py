"""Skip the watch's frequent routines while they have no rows."""

import time
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from typing import Any

from harness.ops.alerts.alerter import is_full_run_due
from harness.ops.routines import Routine
from harness.runtime import Runtime
from harness.store.monitoring.survey import Question, Survey

#: Seconds for which the routines share an answer. They run once a second.
MAX_AGE = 0.9


class WatchSurvey:
    """Asks once a second whether there is a bulk operation, a changed dead letter or a notification to send."""

    def __init__(self, harness: Runtime) -> None:
        tables = harness.store.tables
        is_due = "channel = ANY(CAST(%(channels)s AS text[])) AND sent_at IS NULL AND next_at <= now()"
        questions = {
            "operations": Question.exists(tables.bulk_acts, "settled_at IS NULL"),
            "changes": Question.exists(tables.dead_letter_changes, "true"),
            "deliveries": Question.exists(tables.alert_deliveries, is_due),
        }
        settings = harness.settings
        values = {"service": settings.service, "channels": [channel.label for channel in settings.alerts]}
        self._survey = Survey(harness.database, tables, questions, values)
        self._answers: dict[str, Any] | None = None
        self._ask_at = 0.0

    def gate(self, routines: Iterable[Routine]) -> tuple[Routine, ...]:
        """Return the routines, of which `bulk` and `alerts` then run only when they have work."""
        gates = {"bulk": self._run_bulk, "alerts": self._run_alerts}
        return tuple(
            replace(each, run=partial(gates[each.name], each)) if each.name in gates else each for each in routines
        )

    def _run_bulk(self, routine: Routine, harness: Runtime) -> None:
        if self._may_have("operations"):
            routine.run(harness)

    def _run_alerts(self, routine: Routine, harness: Runtime) -> None:
        if is_full_run_due(harness) or self._may_have("changes", "deliveries"):
            routine.run(harness)

    def _may_have(self, *kinds: str) -> bool:
        if (now := time.monotonic()) >= self._ask_at:
            self._answers = self._survey.ask()
            self._ask_at = now + MAX_AGE
        return self._answers is None or any(self._answers[kind] for kind in kinds)
