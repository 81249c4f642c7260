"""`Alert`, and helpers for its severity and links."""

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
    """The work that an alert concerns, by which `harness.ops.alerts.explanations` matches it to a cause.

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
