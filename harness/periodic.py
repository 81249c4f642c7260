"""Register the harness's maintenance tasks and add them to beat's schedule. Their code is loaded when one runs."""

import logging
import threading
from collections.abc import Mapping
from functools import cache, partial
from typing import Any

from celery import Celery, Task, signals, states
from celery.result import EagerResult
from celery.utils import uuid

from harness.core.errors import UsageError
from harness.core.task_names import ALERT, DISCARD, PRUNE, REPLAY, SEAL
from harness.maintenance.schedule import INTERVALS, add_to_schedule, read_interval
from harness.outcomes.totals import BEAT_ENTRY
from harness.runtime import Runtime, has_harness
lazy from harness.ops.beat import BeatReporter
lazy from harness.ops.periodic.tasks import MaintenanceTasks

log = logging.getLogger("harness")

LetterIds = int | str | list[int | str]


class PeriodicTask(Task):
    """A maintenance task. Beat does not send it to a queue that no worker reads, where its messages would pile up."""

    #: Set only in a beat process.
    reporter: BeatReporter | None = None
    #: Whether beat's scheduler has stored our own entry for this task, which has since been switched off.
    has_stale_entry = False

    @property
    def is_scheduled(self) -> bool:
        """Whether beat has sent the current run. Its messages name their entry, and those of our own entries expire."""
        return bool(self.request.expires or BEAT_ENTRY in (self.request.headers or {}))

    def apply_async(self, *args: Any, **options: Any) -> Any:
        if self.reporter is not None and BEAT_ENTRY in (options.get("headers") or {}):
            self.reporter.record_progress()
            if self.has_stale_entry and options["headers"][BEAT_ENTRY] == self.name:
                return EagerResult(uuid(), None, states.IGNORED)
            route = self.app.amqp.router.route({"queue": options.get("queue")}, self.name, (), {}, self)
            if "queue" in route and self.reporter.is_unread(route["queue"].name):
                return EagerResult(uuid(), None, states.IGNORED)  # a watch process runs it when it is overdue
        return super().apply_async(*args, **options)


def install_tasks(harness: Runtime) -> None:
    """Register the tasks and schedule the periodic ones."""
    app = harness.app
    options: dict[str, Any] = {"base": PeriodicTask, "acks_late": True, "shared": False}

    @cache
    def load() -> MaintenanceTasks:
        return MaintenanceTasks(harness)

    @app.task(name=PRUNE, ignore_result=True, **options)
    def prune() -> dict[str, int]:
        """Delete expired fences and closed dead letters."""
        return {} if harness.disabled_reason else load().prune(is_scheduled=prune.is_scheduled)

    @app.task(name=REPLAY, **options)
    def replay(
        letter_ids: LetterIds | None = None,
        actor: str = REPLAY,
        reason: str | None = None,
        current_limits: bool = False,
        no_effect: bool = False,
        out_of_order: bool = False,
    ) -> dict[str, Any]:
        """Replay the given dead letters, or by default those that their job's `can_replay` accepts."""
        flags = {"current_limits": current_limits, "no_effect": no_effect, "out_of_order": out_of_order}
        for name, flag in flags.items():
            if flag is not False and (flag is not True or letter_ids is None):
                raise UsageError(f"{name} must be True or False, and applies only to the given letter_ids.")
        if letter_ids is None:  # any caller but beat expects a complete sweep
            is_scheduled = replay.is_scheduled
            return {} if is_scheduled and harness.disabled_reason else load().sweep(actor, is_scheduled=is_scheduled)
        return load().replay(letter_ids, actor, reason, **flags)

    @app.task(name=DISCARD, **options)
    def discard(letter_ids: LetterIds, reason: str, actor: str = DISCARD) -> dict[str, Any]:
        """Close the given dead letters without running their jobs. Never scheduled."""
        return load().discard(letter_ids, reason, actor)

    @app.task(name=ALERT, ignore_result=True, **options)
    def alert() -> dict[str, int]:
        """Record lost tracked tasks and send alerts, even if no watch process is running."""
        return {} if harness.disabled_reason else load().alert(is_scheduled=alert.is_scheduled)

    @app.task(name=SEAL, ignore_result=True, **options)
    def seal() -> dict[str, int]:
        """Seal the new rows of the audit log."""
        return {} if harness.disabled_reason else load().seal(is_scheduled=seal.is_scheduled)

    signals.beat_init.connect(_beat_starts)
    schedule = partial(add_to_schedule, harness)
    app.on_after_configure.connect(schedule, sender=app, weak=False)
    app.on_after_finalize.connect(schedule, sender=app, weak=False)
    if app.configured:
        schedule(app)


def _beat_starts(sender: Any, **_: Any) -> None:
    if not has_harness(sender.app) or Runtime.of(sender.app).disabled_reason:
        return
    reporter = BeatReporter(Runtime.of(sender.app))
    for task in sender.app.tasks.values():
        if isinstance(task, PeriodicTask):
            task.reporter = reporter
    reporter.start(threading.Event())  # until the process ends
    entries = sender.scheduler.schedule
    _mark_stale_entries(sender.app, entries)
    # A scheduler may also hang before its first maintenance task, unless it leaves them out.
    if any(entry.task == REPLAY for entry in entries.values()):
        reporter.record_progress()


def _mark_stale_entries(app: Celery, entries: Mapping[str, Any]) -> None:
    """Find our entries that have been switched off. django-celery-beat keeps them in its table."""
    for name, key, default in INTERVALS:
        stored = entries.get(name) if read_interval(Runtime.of(app), app.conf, key, default) is None else None
        interval = getattr(getattr(stored, "model", None), "interval", None)
        # Ours are stored in seconds, so any other schedule is the user's.
        if getattr(interval, "period", None) == "seconds" and name not in app.conf.beat_schedule:
            app.tasks[name].has_stale_entry = True
            log.warning(
                "harness_%s is None, so beat does not send the stored entry %r. Delete that entry, or rename it to "
                "keep it running.",
                key,
                name,
            )
