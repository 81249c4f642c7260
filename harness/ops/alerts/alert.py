"""`Alert`, and helpers for its severity and links."""

from dataclasses import dataclass

from harness.settings import Settings

#: Maximum number of alerts of one kind. Further causes share one.
MAX_CAUSES = 100
#: The prefixes of the subjects of alerts about stopped work.
STALL_KINDS = ("hung", "missed", "unattended")


@dataclass(frozen=True, slots=True)
class Alert:
    """A current problem. `count` is the number of affected items."""

    subject: str
    severity: str
    title: str
    text: str
    count: int
    url: str | None = None
    is_muted: bool = False


def get_stall_severity(settings: Settings, subject: str, task: str | None = None) -> str:
    """Return the severity that is set for the subject of an alert about stopped work, for its task or for its kind."""
    names = (subject, *((f"{settings.service}/{task}", task) if task else ()), subject.partition(":")[0])
    return next((settings.alert_severity[name] for name in names if name in settings.alert_severity), "normal")


def format_pointer(settings: Settings, path: str, command: str) -> str:
    """Return the console URL, if configured, and the command."""
    url = build_url(settings, path)
    return f"{f'{url} or ' if url else ''}{command}"


def build_url(settings: Settings, path: str) -> str | None:
    """Return the URL of a console page, or None if `harness_console_url` is not set."""
    return None if settings.console_url is None else settings.console_url.rstrip("/") + path
