"""Report job outcomes to the log and Sentry.

`report` emits an event after its commit. `report_forgotten` covers dead letters whose process died before reporting.
"""

import logging
import os
import sys
from contextlib import suppress
from dataclasses import fields
from datetime import timedelta
from operator import attrgetter
from typing import Any

from sqlalchemy.exc import DBAPIError

from harness.core.failpoints import failpoint
from harness.core.quoting import quote_positional
from harness.core.text import with_app
from harness.db.database import Database
from harness.db.dbapi.direct import DirectSql
from harness.db.errors import DatabaseUnavailable
from harness.failures.failure import Reason
from harness.failures.reasons import IS_EXPECTED, RULES, get_replay_flags, is_tracked
from harness.outcomes import outcome
from harness.outcomes.outcome import Completed, Dead, Deferred, Duplicate, Event, Events, JobDead, Outcome, Stale
from harness.store.dead_letters import DeadLetter
from harness.store.fence import Key
from harness.store.inbox import Arrival
from harness.store.store import Store

log = logging.getLogger("harness")
event_log = logging.getLogger("harness.events")

#: Age at which an unreported dead letter is assumed to have been missed.
FORGOTTEN_AFTER = timedelta(seconds=60)
#: Older dead letters are skipped, so that an existing backlog does not trigger a flood.
FORGOTTEN_WITHIN = timedelta(days=1)


def _name_app(record: logging.LogRecord) -> bool:
    """Insert the app's name into commands in log messages. Filters nothing out."""
    with suppress(Exception):  # logging itself reports a line that can't be formatted
        said = record.getMessage()
        if (named := with_app(said)) != said:
            record.msg = named
            record.args = None
    return True


log.addFilter(_name_app)


def subscribe_all(events: Events, *, sentry: bool = True) -> None:
    """Subscribe the log and, with `sentry`, the application's Sentry SDK."""
    # First, so that Sentry ignores the error log line. Its event could have the job's arguments.
    events.subscribe(send_to_sentry if sentry else _hide_log_from_sentry)
    events.subscribe(log_event)


# -- events ------------------------------------------------------------------------------------------------------------


def report(database: Database, store: Store, events: Events, event: outcome.JobEvent) -> None:
    """Emit an event and mark a new dead letter as reported. If marking fails, it is reported again later."""
    if not isinstance(event, JobDead):
        events.emit(event)
        if isinstance(event, outcome.JobStale) and event.is_dead:
            _name_dead_letter(database, store, event)
        return
    failpoint("before_alert", event.job_id)
    events.emit(event)
    try:
        with database.autocommit("alerted", event.job_id) as sql:
            store.dead_letters.mark_alerted(sql, event.dead_letter_id)
    except (DatabaseUnavailable, DBAPIError) as error:
        log.warning("dead letter %d: could not mark it as reported (%s)", event.dead_letter_id, type(error).__name__)
    failpoint("after_alert", event.job_id)


def _name_dead_letter(database: Database, store: Store, event: outcome.JobStale) -> None:
    """Log why a message with the ID of a dead job did not run, and what would run it."""
    try:
        with database.begin("read_dead_letter", event.job_id) as session:
            letter = store.dead_letters.get_open(session, Key(event.job_id, event.consumer))
    except Exception as error:  # the outcome is committed, and must be acknowledged
        log.debug("could not look up the dead letter of job %r (%s)", event.job_id, type(error).__name__)
        return
    if letter is None:
        log.info("Job %r did not run: an earlier job has used this ID. To run it, send it with a new ID.", event.job_id)
        return
    rules = RULES[letter.reason]
    if rules.needs_review or letter.reason is Reason.undecodable:
        advice = f"To review it: celery -A yourapp harness dead-letters show {letter.id}"
    else:
        advice = (
            f"To run it: celery -A yourapp harness dead-letters replay {letter.id}{get_replay_flags(letter.reason)}"
        )
    level = logging.INFO if rules.is_requested else logging.WARNING
    log.log(level, "Job %r did not run: dead letter %d holds this ID. %s", event.job_id, letter.id, advice)


def report_forgotten(database: Database, store: Store, service: str, events: Events) -> int:
    """Emit events for unreported pending dead letters, at least once each, and return their number."""
    with database.begin("forgotten_alerts") as session:
        forgotten = store.dead_letters.unalerted(session, service, after=FORGOTTEN_AFTER, within=FORGOTTEN_WITHIN)
        for dead_letter in forgotten:
            events.emit(_build_dead_event(dead_letter))
        for dead_letter in forgotten:
            store.dead_letters.mark_alerted(DirectSql.of(session), dead_letter.id)
    return len(forgotten)


def build_event(arrival: Arrival, result: Outcome, seconds: float = 0.0) -> outcome.JobEvent:
    """Build the event for an outcome. `seconds` is the handler's duration."""
    job: dict[str, Any] = {
        "service": arrival.service,
        "consumer": arrival.consumer,
        "job_id": arrival.job_id,
        "task": arrival.task,
        "correlation_id": arrival.correlation_id,
    }
    match result:
        case Completed(attempt=attempt):
            return outcome.JobCompleted(**job, attempt=attempt, seconds=seconds)
        case Duplicate():
            return outcome.JobDuplicate(**job)
        case Stale(dead):
            return outcome.JobStale(**job, is_dead=dead)
        case Deferred(attempt, delay, failure):
            return outcome.JobDeferred(
                **job,
                attempt=attempt,
                delay=delay,
                error_type=failure.error_type,
                message=failure.message,
                location=failure.frames[-1] if failure.frames else None,
            )
        case outcome.Expired():
            return outcome.JobExpired(**job)
        case Dead(reason, attempts, failure, dead_letter_id, job_id):
            job["job_id"] = job_id or arrival.job_id
            event = JobDead(
                **job,
                attempt=attempts,
                reason=reason,
                dead_letter_id=dead_letter_id,
                error_type=failure.error_type,
                message=failure.message,
                fingerprint=failure.fingerprint,
                traceback=failure.traceback,
                location=failure.frames[-1] if failure.frames else None,
                frames=" > ".join(failure.frames) or None,
            )
            return outcome.attach_stack(event, failure.stack)


def _build_dead_event(dead_letter: DeadLetter) -> JobDead:
    return JobDead(
        service=dead_letter.service,
        consumer=dead_letter.consumer,
        job_id=dead_letter.job_id,
        task=dead_letter.task,
        attempt=dead_letter.attempts,
        correlation_id=dead_letter.correlation_id,
        reason=dead_letter.reason,
        dead_letter_id=dead_letter.id,
        error_type=dead_letter.error_type,
        message=dead_letter.error_message,
        fingerprint=dead_letter.fingerprint,
        traceback=dead_letter.traceback,
        is_expected=any(failure.get(IS_EXPECTED) for failure in dead_letter.failures[-1:]),
    )


# -- log lines ---------------------------------------------------------------------------------------------------------

_NAMES: dict[type[Event], tuple[str, int]] = {
    outcome.JobCompleted: ("completed", logging.INFO),
    outcome.JobDuplicate: ("duplicate", logging.INFO),
    outcome.JobStale: ("stale", logging.INFO),
    outcome.JobExpired: ("expired", logging.INFO),
    outcome.JobDeferred: ("deferred", logging.WARNING),
    outcome.JobDead: ("dead", logging.ERROR),
    outcome.MessageReceived: ("received", logging.INFO),
    outcome.MessageDuplicate: ("received_before", logging.INFO),
    outcome.Reclaimed: ("reclaimed", logging.INFO),
    outcome.Replayed: ("replayed", logging.INFO),
    outcome.Discarded: ("discarded", logging.INFO),
    outcome.Relayed: ("relayed", logging.INFO),
    outcome.Pruned: ("pruned", logging.INFO),
    outcome.Swept: ("swept", logging.INFO),
    outcome.AlertSent: ("alert_sent", logging.INFO),
}
#: Waits for a unique key, a limit or a sender, which are no cause for a warning.
_ROUTINE_WAITS = ("Unique", "Debounced", "Held", "Sender")
#: Fields that may quote the payload or are too long for a log line.
_LEFT_OUT = ("message", "traceback", "delays", "age", "is_expected", "is_dead")
_FIRST = ("job_id", "task", "attempt", "correlation_id")


def log_event(event: Event) -> None:
    """Log an event as `event key=value …`, without payloads. JSON formatters can read `record.harness`."""
    name, level = _NAMES[type(event)]
    level, command = (
        (level, "") if level == logging.INFO else (_get_level(event, level), _quote_error(event) + _command(event))
    )
    if not event_log.isEnabledFor(level):
        return
    names = _FIELDS[type(event)]
    read = _READERS[type(event)]
    values = dict(zip(names, read(event), strict=True))
    texts = {
        field: f"{value:.3f}" if type(value) is float else str(value)
        for field, value in values.items()
        if value is not None
    }
    if _needs_quotes("".join(texts.values())):
        texts = {field: repr(text) if _needs_quotes(text) else text for field, text in texts.items()}
    line = " ".join(map("=".join, texts.items())) + command
    write_log(event_log, level, "%s %s", (name, line), {"harness": {"event": name, **values}})


def write_log(logger: logging.Logger, level: int, message: str, args: Any, extra: dict[str, Any]) -> None:
    """Log a line that every job writes, without `Logger.log`'s search of the stack. The caller checks the level."""
    logger.handle(logger.makeRecord(logger.name, level, __file__, 0, message, args, None, "write", extra))


def _get_level(event: Event, usual: int) -> int:
    """Lower the level of a wait or a dead letter that was asked for."""
    if isinstance(event, outcome.JobDeferred) and not event.attempt and event.error_type in _ROUTINE_WAITS:
        return logging.INFO
    if isinstance(event, JobDead) and event.is_expected:
        return logging.INFO  # as Celery logs the error itself
    return logging.WARNING if isinstance(event, JobDead) and event.reason == Reason.revoked else usual


def _quote_error(event: Event) -> str:
    """Return the error's message for the log, but only on the embedded servers of `harness dev`."""
    if isinstance(event, JobDead | outcome.JobDeferred) and event.message and "HARNESS_DEV_FOLDER" in os.environ:
        return f" message={event.message!r}"
    return ""


def _command(event: Event) -> str:
    """Return the command that shows the error, whose message may quote the payload and is not logged."""
    if isinstance(event, JobDead):
        see = f"celery -A yourapp harness dead-letters show {event.dead_letter_id}"
    elif isinstance(event, outcome.JobDeferred):
        see = f"celery -A yourapp harness job {quote_positional(event.job_id)}"
    else:
        return ""
    return f" see={with_app(see)!r}"


def _needs_quotes(text: str) -> bool:
    return " " in text or '"' in text or "=" in text or not text.isprintable()


def _get_fields(kind: type[Event]) -> tuple[str, ...]:
    """Return an event's field names in log order."""
    names = [field.name for field in fields(kind) if field.name not in _LEFT_OUT]
    return (*(name for name in _FIRST if name in names), *(name for name in names if name not in _FIRST))


_FIELDS = {kind: _get_fields(kind) for kind in _NAMES}
_READERS = {kind: attrgetter(*names) for kind, names in _FIELDS.items()}


# -- Sentry ------------------------------------------------------------------------------------------------------------


def get_sentry_client() -> Any:
    """Return the application's client from sentry-sdk, or None if Sentry is not initialised."""
    sentry: Any = sys.modules.get("sentry_sdk")  # an application that uses it has already imported it
    if not hasattr(sentry, "get_client"):  # another thread may be importing it
        return None
    return sentry.get_client() if sentry.get_client().is_active() else None


def _hide_log_from_sentry(event: Event) -> None:
    if isinstance(event, JobDead) and get_sentry_client() is not None:
        from sentry_sdk.integrations import logging as sentry_logging

        # In sentry-sdk 3, `ignore_logger` applies to Sentry Logs instead.
        getattr(sentry_logging, "ignore_logger_for_events", sentry_logging.ignore_logger)("harness.events")


def send_to_sentry(event: Event) -> None:
    """Send one event per dead letter, tagged and grouped by its fingerprint; none for a retry or a cancellation.

    The SDK queues it and sends it in a thread of its own, so a slow Sentry holds nothing up.
    """
    if not isinstance(event, JobDead) or event.reason == Reason.revoked or (client := get_sentry_client()) is None:
        return
    from harness.observe.sentry_event import capture_dead_letter

    _hide_log_from_sentry(event)
    if is_tracked(event.consumer) and event.error_type not in ("WorkerVanished", "Cancelled"):
        return  # Celery has handled this failure, so Sentry's own integrations have seen it
    capture_dead_letter(event, client.options)
