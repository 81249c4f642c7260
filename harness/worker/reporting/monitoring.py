"""Build the events that Celery monitors such as Flower receive, and keep payloads out of Celery's log lines."""

import logging
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from billiard.util import LOGGER_NAME as billiard_logger
from celery import Task
from celery.app.trace import LOG_SUCCESS

from harness.arguments.message import job_key
from harness.brokers.messages import REPLAY, BrokerMessage, name_task
from harness.core.text import bounded
from harness.delivery.types import CURRENT_DELIVERY
from harness.failures.failure import Failure, Reason
from harness.outcomes.outcome import Completed, Dead, Deferred, Duplicate, Outcome, Stale

#: Maximum bytes of a result or an exception in an event.
LONGEST = 1024


class MonitorEvent(NamedTuple):
    """A Celery event without the job ID, which the parent adds."""

    type: str
    fields: Mapping[str, Any] = {}


#: For a waiting or replayed job. It carries no exception, so a monitor keeps showing the previous one.
RETRIED = MonitorEvent("task-retried")


def monitor_event(outcome: Outcome, error: BaseException | None, result: str, seconds: float) -> MonitorEvent | None:
    """Return the event for an outcome, or None for a conflict, whose ID belongs to another job.

    `error` is the handler's exception. `result` is the result's repr, or empty if unknown.

    A monitor keeps the highest state it has seen, and only `task-retried` resets it. `task-rejected` is never used,
    because the job would remain STARTED.
    """
    match outcome:
        case Completed() | Duplicate():
            # Without a result, the monitor keeps showing that of the first run.
            return MonitorEvent("task-succeeded", ({"result": result} if result else {}) | {"runtime": seconds})
        case Deferred(_, delay, failure):
            return MonitorEvent("task-retried", _error_fields(error, failure) | {"eta": _time_in(delay)})
        case Dead(Reason.conflict) | Stale(conflict=True):
            return None
        case Dead(Reason.expired | Reason.revoked as reason, _, failure):
            how = {
                "expired": reason is Reason.expired,
                "terminated": failure.error_type == "Terminated",
                "signum": None,
            }
            return MonitorEvent("task-revoked", {"exception": _error_text(error, failure)} | how)
        case Dead(_, _, failure):
            return MonitorEvent("task-failed", _error_fields(error, failure))
        case Stale(dead):
            return MonitorEvent("task-failed") if dead else RETRIED


def watches_tasks(eventer: Any, task: Task) -> bool:
    """Return whether task events are enabled. The dispatcher can be enabled for worker events only."""
    return bool(eventer and eventer.enabled and task.send_events and (not eventer.groups or "task" in eventer.groups))


def send_received(eventer: Any, headers: Mapping[str, Any]) -> None:
    """Send the `task-received` event for a message's headers."""
    if REPLAY in headers:
        eventer.send(RETRIED.type, uuid=headers["id"])
    eventer.send(
        "task-received",
        uuid=headers["id"],
        name=headers.get("shadow") or headers["task"],
        args=headers.get("argsrepr", ""),
        kwargs=headers.get("kwargsrepr", ""),
        root_id=headers.get("root_id"),
        parent_id=headers.get("parent_id"),
        retries=headers.get("retries", 0),
        eta=None,
        expires=None,
    )


def build_message_events(received: BrokerMessage, event: MonitorEvent | None) -> Iterator[MonitorEvent]:
    """Yield the events for a message that never became a request, under its dead letter's job ID."""
    uuid = {"uuid": job_key(received.header("id"), received.message.body)}
    headers = received.message.headers
    about = {
        "name": name_task(received.header("task")),
        "args": _text(headers.get("argsrepr")),
        "kwargs": _text(headers.get("kwargsrepr")),
        "retries": retries if type(retries := headers.get("retries")) is int else None,
    }
    yield MonitorEvent("task-received", uuid | about | {"eta": None, "expires": None})
    if event is not None:
        yield MonitorEvent(event.type, {**uuid, **event.fields})


def _text(value: Any) -> str | None:
    return bounded(value, LONGEST) if isinstance(value, str) else None


def _error_fields(error: BaseException | None, failure: Failure) -> dict[str, Any]:
    return {"exception": _error_text(error, failure), "traceback": failure.traceback or None}


def _error_text(error: BaseException | None, failure: Failure) -> str:
    try:
        return bounded(repr(error) if error is not None else f"{failure.error_type}({failure.message!r})", LONGEST)
    except Exception:  # the error's own `__repr__`
        return failure.error_type


def _time_in(seconds: float) -> str | None:
    try:
        return (datetime.now(UTC) + timedelta(seconds=seconds)).isoformat(timespec="seconds")
    except OverflowError:
        return None


def redact_job_logs() -> None:
    """Filter the logger of Celery's tracer. This changes nothing for plain tasks."""
    _add_filter("celery.app.trace", _NoPayload())


def is_traceback_redacted() -> bool:
    """Return whether a traceback that the tracer logs now is dropped before any other filter or handler sees it."""
    filters = logging.getLogger("celery.app.trace").filters
    return CURRENT_DELIVERY.get() is not None and bool(filters) and isinstance(filters[0], _NoPayload)


def log_deaths_as_warnings() -> None:
    """Filter the logger of Celery's pool."""
    _add_filter(billiard_logger, _ProcessDeathFilter())


def _add_filter(name: str, made: logging.Filter) -> None:
    logger = logging.getLogger(name)
    if not any(isinstance(present, type(made)) for present in logger.filters):
        logger.addFilter(made)


class _NoPayload(logging.Filter):
    """Redact results, arguments and errors from the tracer's log lines about jobs."""

    QUOTES = ("return_value", "exc", "traceback", "args", "kwargs")

    def filter(self, record: logging.LogRecord) -> bool:
        current = CURRENT_DELIVERY.get()
        if current is None or not isinstance(record.args, dict):
            return True
        if record.msg is LOG_SUCCESS:
            return False  # the harness logs its own `completed` line
        shown = dict.fromkeys(self.QUOTES, "…")
        if isinstance(outcome := current.decision.outcome, (Deferred, Dead)):
            shown["exc"] = outcome.failure.error_type
        record.args = {key: shown.get(key, value) for key, value in record.args.items()}
        record.data = record.args
        # The traceback ends with the error's text; the dead letter has it.
        record.exc_info = record.exc_text = None
        return True


class _ProcessDeathFilter(logging.Filter):
    """Log a pool process's death as a warning. The harness reports the affected job itself."""

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno == logging.ERROR and "exited with" in str(record.msg):
            record.levelno = logging.WARNING
            record.levelname = logging.getLevelName(logging.WARNING)
        return True
