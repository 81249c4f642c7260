"""The work of the maintenance tasks, which `harness.periodic` registers."""

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from sqlalchemy.exc import DBAPIError

from harness.core.errors import Refused, UsageError
from harness.core.lists import read_ids
from harness.core.task_names import ALERT, PRUNE, REPLAY, SEAL
from harness.db.errors import DatabaseUnavailable
from harness.features.tracking.reaper import LostRunReaper
from harness.maintenance.outages import Counts, ScheduledRuns, retry_during_outage
from harness.maintenance.replay import discard_many, replay_many
from harness.observe.reports import report_forgotten
from harness.ops.alerts.alerter import watch_alerts
from harness.ops.alerts.queries import LEASE
from harness.ops.audit import seals as audit_seals
from harness.ops.lost_runs import add_to_history
from harness.ops.periodic.actions import run_prune, run_scheduled_sweep, run_sweep
from harness.runtime import Runtime
from harness.store.dead_letter_search import Filter
from harness.store.dead_letters import Destination
from harness.store.monitoring.heartbeats import BEAT, HeartbeatSender
lazy from harness.ops.letters.queues import find_queues  # most workers never need it

log = logging.getLogger("harness")


class MaintenanceTasks:
    """The body of each task. All are idempotent and safe to run concurrently."""

    def __init__(self, harness: Runtime) -> None:
        self.harness = harness
        self._reaper = LostRunReaper(add_to_history)
        self._sealer = audit_seals.Sealer()
        self._scheduled = ScheduledRuns(harness)

    def prune(self, *, is_scheduled: bool = False) -> Counts:
        def run() -> Counts:
            _send_heartbeat(self.harness, PRUNE)
            return run_prune(self.harness)

        return self._call(PRUNE, run, is_scheduled=is_scheduled)

    def sweep(self, actor: str, *, is_scheduled: bool) -> Counts:
        def run() -> Counts:
            _send_heartbeat(self.harness, REPLAY)
            return run_scheduled_sweep(self.harness, actor) if is_scheduled else run_sweep(self.harness, actor)

        return self._call(REPLAY, run, is_scheduled=is_scheduled)

    def replay(
        self,
        letter_ids: object,
        actor: str,
        reason: str | None,
        *,
        current_limits: bool = False,
        no_effect: bool = False,
        out_of_order: bool = False,
    ) -> dict[str, Any]:
        harness = self.harness
        service = self.harness.settings.service
        ids = _read_letter_ids(letter_ids, actor, reason)
        if ids:
            _log_queues(harness, ids)
        to = Destination(current_limits=current_limits)
        where = (harness.database, harness.store, service, ids, actor, harness.events)
        return _with_errors(
            partial(replay_many, *where, reason=reason, to=to, no_effect=no_effect, out_of_order=out_of_order)
        )

    def discard(self, letter_ids: object, reason: str, actor: str) -> dict[str, Any]:
        harness = self.harness
        service = self.harness.settings.service
        ids = _read_letter_ids(letter_ids, actor, reason)
        return _with_errors(
            partial(discard_many, harness.database, harness.store, service, ids, actor, harness.events, reason)
        )

    def alert(self, *, is_scheduled: bool = False) -> Counts:
        def run() -> Counts:
            self._reaper(self.harness)
            return run_alert(self.harness)

        return self._call(ALERT, run, is_scheduled=is_scheduled)

    def seal(self, *, is_scheduled: bool = False) -> Counts:
        return self._call(SEAL, lambda: {"sealed": self._sealer(self.harness)}, is_scheduled=is_scheduled)

    def _call(self, task: str, run: Callable[[], Counts], *, is_scheduled: bool) -> Counts:
        return self._scheduled.call(task, run) if is_scheduled else retry_during_outage(self.harness, run)


def run_alert(harness: Runtime) -> Counts:
    """Report dead letters whose worker died before reporting them, and send pending alerts."""
    settings = harness.settings  # read first: it subscribes the log and Sentry
    reported = report_forgotten(harness.database, harness.store, settings.service, harness.events)
    return {"reported": reported, **watch_alerts(harness, timeout=LEASE / 2)}


def _with_errors(action: Callable[..., Counts]) -> dict[str, Any]:
    """Return an action's counts, and under `errors` why each dead letter was refused or failed, if any was."""
    errors: dict[str, str] = {}

    def note(letter_id: int, result: object) -> None:
        if isinstance(result, Exception):
            errors[str(letter_id)] = str(result) if isinstance(result, Refused) else type(result).__name__

    return action(progress=note) | ({"errors": errors} if errors else {})


def _log_queues(harness: Runtime, ids: list[int]) -> None:
    """Log where a replay goes. The replay itself retries and reports an error of the database."""
    with suppress(DatabaseUnavailable, DBAPIError), harness.database.begin("read_dead_letter") as session:
        queues = find_queues(session, harness.store, harness.settings.service, Filter(ids=tuple(ids)))
        if queues.summary:
            log.info("%s", queues.summary)
        if queues.warning:
            log.warning("%s", queues.warning)


def _read_letter_ids(given: object, *texts: object) -> list[int]:
    """Return the IDs that a task was sent. In `args=[12, 13]`, the second would be taken for the actor or reason."""
    if isinstance(given, int | str) and not all(isinstance(text, str | None) for text in texts):
        raise UsageError("actor and reason must be strings. Send several IDs as one list: letter_ids=[12, 13].")
    return read_ids(given, "letter_ids")


def _send_heartbeat(harness: Runtime, task: str) -> None:
    """Record that beat's task reached a worker. `harness check` and the watch process read this."""
    HeartbeatSender(harness.database, harness.store.heartbeats, harness.settings.service, BEAT, task).send()
