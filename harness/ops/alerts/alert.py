"""`Alert`, its severity and links, and which alert explains which.

An alert pass applies `EXPLAINS`, and stores the result in `alerts.explained_by` for `harness health` and the overview.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from datetime import datetime

from harness.settings import Settings

#: Maximum number of alerts of one kind. Further causes share one.
MAX_CAUSES = 100
#: The prefixes of the subjects of alerts about stopped work.
STALL_KINDS = ("hung", "missed", "unattended", "backlog")
NO_WORKER = "silent:worker"
NO_BROKER = "broker"
#: In ascending order.
SEVERITIES = ("off", "normal", "urgent")


@dataclass(frozen=True, slots=True)
class AlertScope:
    """The work that an alert concerns, by which `EXPLAINS` matches it to a cause.

    Attributes:
        at: When a task last failed, or when a missed run was due.
        needs_worker: Whether the missing process is one that workers start.
    """

    task: str | None = None
    queues: frozenset[str] = frozenset()
    at: datetime | None = None
    needs_worker: bool = False


@dataclass(frozen=True, slots=True)
class Alert:
    """A current problem.

    Attributes:
        lines: The text. Each line is escaped before it is sent, so it may contain any name.
        count: The number of affected items.
        is_pending: It has not lasted long enough to open. Meanwhile its symptoms wait for it.
        is_tentative: The evidence may be outdated, so it is sent only if it stays open for a while.
    """

    subject: str
    severity: str
    title: str
    lines: tuple[str, ...]
    count: int
    url: str | None = None
    is_muted: bool = False
    scope: AlertScope = AlertScope()
    is_pending: bool = False
    is_tentative: bool = False

    def with_link(self, settings: Settings, path: str, command: str) -> Alert:
        """Return a copy that links to a page of the console, and whose last line names that page and a command."""
        lines = (*self.lines, f"See {format_pointer(settings, path, command)}")
        return replace(self, lines=lines, url=build_url(settings, path))


def get_stall_severity(settings: Settings, subject: str, task: str | None = None, default: str = "normal") -> str:
    """Return the severity that is set for the subject of an alert about stopped work, for its task or for its kind."""
    names = (subject, *((f"{settings.service}/{task}", task) if task else ()), subject.partition(":")[0])
    return next((settings.alert_severity[name] for name in names if name in settings.alert_severity), default)


def format_pointer(settings: Settings, path: str, command: str) -> str:
    """Return the console URL, if configured, and the command."""
    url = build_url(settings, path)
    return f"{f'{url} or ' if url else ''}{command}"


def build_url(settings: Settings, path: str) -> str | None:
    """Return the URL of a console page, or None if `harness_console_url` is not set."""
    return None if settings.console_url is None else settings.console_url.rstrip("/") + path


def _always(cause: AlertScope, symptom: AlertScope) -> bool:
    return True


def _needs_worker(cause: AlertScope, symptom: AlertScope) -> bool:
    return symptom.needs_worker


def _same_queue(cause: AlertScope, symptom: AlertScope) -> bool:
    return not cause.queues.isdisjoint(symptom.queues)


def _same_task(cause: AlertScope, symptom: AlertScope) -> bool:
    return cause.task == symptom.task


def _same_task_or_queue(cause: AlertScope, symptom: AlertScope) -> bool:
    return _same_task(cause, symptom) or _same_queue(cause, symptom)


def _failed_since(cause: AlertScope, symptom: AlertScope) -> bool:
    return _same_task(cause, symptom) and cause.at is not None and symptom.at is not None and cause.at >= symptom.at


#: Each cause, its symptoms and the condition for each. A name also covers the subjects that it prefixes. A cause comes
#: before its symptoms, and the first one that applies is shown.
EXPLAINS: dict[str, dict[str, Callable[[AlertScope, AlertScope], bool]]] = {
    # A worker that is reconnecting keeps reporting the runs that it had when it lost the broker.
    NO_BROKER: dict.fromkeys(
        ("stuck", "silent:relay", "silent:receiver", "silent:beat", "unattended", "hung", "missed"), _always
    ),
    NO_WORKER: {"silent": _needs_worker, "unattended": _always, "missed": _always, "inbox": _always},
    "silent:beat": {"missed": _always},
    "queue": {"unattended": _same_queue, "missed": _same_queue},
    "unattended": {"missed": _same_queue},
    "hung": {"missed": _same_task_or_queue},
    "cause": {"missed": _failed_since},
    "retrying": {"missed": _same_task},
    "backlog": {"missed": _same_queue},
}


def sort_causes_first(alerts: Iterable[Alert]) -> list[Alert]:
    """Return the alerts in the order of `EXPLAINS`, followed by those that explain nothing."""

    def rank(alert: Alert) -> int:
        return next((index for index, name in enumerate(EXPLAINS) if is_named(alert.subject, name)), len(EXPLAINS))

    return sorted(alerts, key=rank)


def find_causes(symptom: Alert, alerts: Iterable[Alert]) -> list[Alert]:
    """Return those of `alerts` that explain `symptom`, in the order of `EXPLAINS`."""
    candidates = [alert for alert in alerts if alert.severity != "off"]
    return [
        cause
        for name, symptoms in EXPLAINS.items()
        for effect, applies in symptoms.items()
        if is_named(symptom.subject, effect)
        for cause in candidates
        if is_named(cause.subject, name) and applies(cause.scope, symptom.scope)
    ]


def is_named(subject: str, name: str) -> bool:
    """Return whether `name` is the subject, or its first parts."""
    return f"{subject}:".startswith(f"{name}:")
