"""The context of a page request, and template rendering."""

import json
import re
import secrets
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from importlib import import_module
from typing import Any

from fastapi import responses
from jinja2 import Environment, PackageLoader, StrictUndefined, pass_context
from jinja2.runtime import Context
from markupsafe import Markup

from harness.canvas.builtins import BUILTIN_JOBS
from harness.core.durations import format_duration, format_seconds
from harness.core.text import format_rate, format_share, pluralize, with_app
from harness.jobs.masking import get_signature
from harness.ops.access.identity import Permission
from harness.ops.admin import Admin
from harness.ops.console import format as formats
from harness.ops.console.format import TimeFormatter, build_url
from harness.ops.console.summaries import TO_QUEUE, describe_bulk
from harness.ops.jobs.unfinished import UnfinishedTasks
from harness.ops.letters.causes import CauseReader
from harness.ops.request import Selection, parse_number, read_choice

#: Query parameters that links do not preserve.
TRANSIENT_PARAMETERS = ("do", "told", "started")
#: Form values in rendered HTML.
_FIELD = (' value="', "<textarea")
_FIELDS = re.compile('( value="[^"]*"|<textarea[^<]*)')
#: The colours of outcomes and states.
COLOURS = {"completed": "green", "failed": "red", "swallowed": "red", "running": "busy"}
COLOURS |= dict.fromkeys(("retried", "retrying", "requeued"), "amber")
#: Rows per page.
ROWS = 50


@dataclass(frozen=True, slots=True)
class Here:
    """The page's URL without transient parameters."""

    path: str
    query: Mapping[str, str]

    @property
    def url(self) -> str:
        return build_url(self.path, self.query)


@dataclass(frozen=True, slots=True)
class Button:
    """A button. With `asks` it opens a confirmation, and with `href` it is a link."""

    name: str
    text: str
    asks: bool = False
    first: bool = False
    apart: bool = False
    fields: Mapping[str, Any] = field(default_factory=dict)
    href: str = ""
    #: Whether the button's checkbox that clears the stored time limits is ticked. None leaves the checkbox out.
    clears_limits: bool | None = None
    #: Whether the button has a field for another queue.
    can_redirect: bool = False


@dataclass(frozen=True, slots=True)
class Notice:
    """A notice: `word` highlighted in `colour`, followed by `rest`."""

    rest: str
    word: str = ""
    colour: str = ""


@dataclass(frozen=True, slots=True)
class Rendering:
    """A template name and its context."""

    template: str
    model: dict[str, Any]
    #: The active navigation item.
    page: str = ""
    status: int = 200
    #: Whether the browser keeps asking for the page, and merges the changes.
    is_live: bool = True
    #: Whether the page shows masked values, which the browser removes when the session ends.
    has_secrets: bool = False


@dataclass(slots=True)
class View:
    """One request for a page.

    `root` is the mount path and `path` is relative to it. `notice` reports an action's result, and `given` holds the
    input of a redisplayed form, whose selected rows are `chosen`. `is_refresh` is set when a live page asks for itself
    again, and `can_sign_out` if there is a session.
    """

    reader: Admin
    clock: TimeFormatter
    path: str
    query: Mapping[str, str] = field(default_factory=dict)
    root: str = ""
    theme: str = ""
    shortcuts: bool = True
    can_sign_out: bool = False
    notice: Notice | None = None
    given: Mapping[str, str] = field(default_factory=dict)
    chosen: Selection = field(default_factory=dict)
    is_refresh: bool = False
    causes: CauseReader = field(init=False)
    unfinished: UnfinishedTasks = field(init=False)

    def __post_init__(self) -> None:
        self.causes = CauseReader(self.reader)
        self.unfinished = self.reader.unfinished  # one instance reads the workers' reports only once

    def may(self, permission: str) -> bool:
        return self.reader.identity.may(Permission(permission))

    @property
    def has_jobs(self) -> bool:
        """Whether the app defines any job."""
        return bool(self.reader.harness.jobs().keys() - BUILTIN_JOBS)

    @property
    def noun(self) -> str:
        """The word for the app's work as a whole."""
        return "job" if self.has_jobs and not self.reader.harness.settings.track else "task"

    @property
    def scope_warning(self) -> str:
        """Explain which rows are hidden, so that an empty page is not mistaken for an all-clear."""
        is_audit = self.path == "/audit" and self.may("audit")
        tenants = self.reader.only(Permission.audit).tenants if is_audit else self.reader.tenants
        what = f"{self.noun.capitalize()}s"
        if tenants.names is None:
            warning = (
                "" if tenants.unowned else f"{what} without a tenant are hidden: they require the permission platform."
            )
        elif tenants.names:
            warning = f"Showing only these tenants: {', '.join(sorted(tenants.names))}."
        else:
            return "You have access to no tenants, so all work is hidden. Ask for a tenant or the permission platform."
        if not self.reader.sees_all_levels:
            warning += f" {what} above your clearance are hidden."
        if self.causes.is_partial:
            warning += " Causes count only the newest dead letters; the list has them all."
        return warning.strip()

    @property
    def here(self) -> Here:
        kept = {name: value for name, value in self.query.items() if name not in TRANSIENT_PARAMETERS and value}
        return Here(self.root + self.path, kept)

    @property
    def do(self) -> str:
        """The name of the open confirmation."""
        return self.query.get("do", "")

    def asks(self, buttons: Sequence[Button]) -> str:
        """Return the open confirmation if it belongs to one of these buttons."""
        return self.do if any(button.asks and button.name == self.do for button in buttons) else ""

    def number(self, name: str) -> int | None:
        """Return a numeric query parameter, or None."""
        return parse_number(self.query.get(name, ""))

    def filters(self, *names: str) -> dict[str, str]:
        """Return those of these query parameters that have a value."""
        return {name: self.query[name] for name in names if self.query.get(name)}

    def choice[Choice: str](self, name: str, choices: Iterable[Choice]) -> Choice | None:
        """Return the choice that a query parameter names, or None if it is empty. Raises InvalidRequest."""
        return read_choice(text, name, choices) if (text := self.query.get(name)) else None

    def name_arguments(self, task: str, payload: Any) -> Any:
        """Return a task's arguments for display, with the names of its parameters."""
        return payload and formats.with_names(payload, get_signature(self.reader.harness, task))

    def link(self, **changed: Any) -> str:
        """Return this page's URL with changed parameters."""
        return build_url(self.here.path, self.here.query, **changed)

    def render(self, shown: Rendering) -> str:
        """Render the page."""
        model = {
            "service": self.reader.service,
            "open_count": None if "open_count" in shown.model else self.causes.names()[2],
            "who": self.reader.identity.name,
            "may": self.may,
            "may_see_limits": self.reader.limits.may_find() and bool(self.reader.limits.get_definitions()),
            "has_jobs": self.has_jobs,
            "noun": self.noun,
            "has_history": self.reader.harness.settings.history,
            "may_see_trends": self.reader.sees_everything,
            "scope_warning": self.scope_warning,
            "name_arguments": self.name_arguments,
            "clock": self.clock,
            "root": self.root,
            "here": self.here,
            "page": shown.page,
            "do": self.do,
            "theme": self.theme,
            "shortcuts": self.shortcuts,
            "can_sign_out": self.can_sign_out,
            "notice": self.notice,
            "given": _Given(self.given),
            "hidden": self._hidden,
            "chosen": self.chosen,
            "live": build_url(self.here.path, self.query) if shown.is_live else "",
            "has_secrets": shown.has_secrets,
        }
        return named(templates().get_template(shown.template).render(model | shown.model))

    def _hidden(self) -> str:
        """Return a form's idempotency token."""
        return Markup('<input type="hidden" name="once" value="{}">').format(secrets.token_urlsafe(12))


def named(page: str) -> str:
    """Insert the app's name into suggested commands, leaving form values untouched."""
    if "yourapp" not in page:
        return page
    return "".join([part if part.startswith(_FIELD) else with_app(part) for part in _FIELDS.split(page)])


def plain_page(
    root: str, title: str, detail: str, *, again: int = 0, way_out: tuple[str, str] | None = None, back: str = ""
) -> str:
    """Render a page that needs no identity or database. It reloads after `again` seconds.

    An error page has the path and text of a link as `way_out`. Any other has the sign-in form, which leads to `back`.
    """
    given = {"root": root, "title": title, "detail": detail, "again": again, "way_out": way_out, "back": back}
    return named(templates().get_template("plain.html").render(given))


def encode(text: str) -> bytes:
    """Encode text as UTF-8, with a lone surrogate as the escape that JSON and Python use for it."""
    return text.encode("utf-8", "backslashreplace")


class HTMLResponse(responses.HTMLResponse):
    """A page that may contain any text."""

    def render(self, content: str) -> bytes:
        return encode(content)


class JSONResponse(responses.JSONResponse):
    """A JSON document that may contain any text."""

    def render(self, content: Any) -> bytes:
        return encode(json.dumps(content, ensure_ascii=False, allow_nan=False, separators=(",", ":")))


class _Given(dict[str, str]):
    """Submitted values, with "" for missing fields."""

    def __missing__(self, name: str) -> str:
        return ""


@pass_context
def _time(context: Context, at: Any, exact: bool = False) -> str:
    clock: TimeFormatter = context["clock"]
    return clock.mark(at, exact=exact)


@lru_cache(maxsize=64)
def _options(choices: tuple[tuple[str, str], ...], selected: str) -> str:
    """Return the options of a select box. Most pages repeat the same long lists of tasks and tenants."""
    option = Markup('<option value="{}"{}>{}</option>')
    return Markup().join(
        option.format(value, " selected" if value == selected else "", text) for value, text in choices
    )


class _Environment(Environment):
    def getattr(self, obj: Any, attribute: str) -> Any:
        """Look up a dict's key first. Jinja would catch an AttributeError for every cell of a table."""
        if type(obj) is dict and attribute in obj:
            return obj[attribute]
        return super().getattr(obj, attribute)


@lru_cache
def templates() -> Environment:
    """Return the Jinja environment, with autoescaping and strict undefined names."""
    made = _Environment(
        loader=PackageLoader("harness.ops.console"),
        auto_reload=False,
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    made.filters |= {
        "number": formats.number,
        "duration": lambda seconds: "–" if seconds is None else format_duration(seconds),
        "measured": format_seconds,
        "rate": format_rate,
        "share": format_share,
        "time": _time,
        "options": _options,
        "value": formats.value_text,
        "arguments": formats.arguments,
    }
    names = ("build_url", "bars", "describe_chart", "body_text", "in_one_line")
    made.globals |= {name: getattr(formats, name) for name in names}
    made.globals |= {"describe_bulk": describe_bulk, "pluralize": pluralize, "colours": COLOURS}
    made.globals["to_queue_field"] = TO_QUEUE
    made.globals["version"] = import_module("harness").__version__  # browsers cache the static files
    return made
