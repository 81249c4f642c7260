"""Format times, numbers, charts, arguments and URLs."""

import inspect
import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any
from urllib.parse import quote, unquote, urlencode
from zoneinfo import ZoneInfo

from markupsafe import Markup

from harness.core.durations import format_duration
from harness.core.errors import UsageError
from harness.schema.tables import PageCursor

#: Charts show three hours in five-minute bars.
BARS = 36
BAR = timedelta(minutes=5)
#: Longer bodies are truncated.
MAX_BODY_LENGTH = 20_000


def number(value: float | None) -> str:
    """Format as `1,284`, or `–` if unknown."""
    return "–" if value is None else f"{value:,.0f}"


def parse_zone(name: str | None) -> tzinfo:
    """Parse the browser's time zone, falling back to UTC."""
    try:
        return ZoneInfo(unquote(name)) if name else UTC
    except ValueError, OSError, KeyError:
        return UTC


@dataclass(frozen=True, slots=True)
class TimeFormatter:
    """Format times relative to `now`, in the viewer's zone."""

    now: datetime
    zone: tzinfo = UTC

    def local(self, at: datetime) -> datetime:
        return at.astimezone(self.zone)

    def age(self, at: datetime) -> float:
        """Return the seconds since `at`."""
        return (self.now - at).total_seconds()

    def text(self, at: datetime, *, exact: bool = False) -> str:
        """Format as `2 s ago`, `03:12`, `Wed 22:05` or `12 Dec`. `exact` adds seconds to today's times."""
        there = self.local(at)
        today = self.local(self.now)
        days = (today.date() - there.date()).days
        if exact and days == 0:
            return f"{there:%H:%M:%S}"
        if 0 <= self.age(at) < 60 and not exact:
            return f"{format_duration(self.age(at))} ago"
        if days == 0:
            return f"{there:%H:%M}"
        if -7 < days < 7:
            return f"{there:%a %H:%M}"
        return f"{there.day} {there:%b}" + ("" if there.year == today.year else f" {there.year}")

    def mark(self, at: datetime | None, *, exact: bool = False) -> str:
        """Return a `<time>` element with the full time as its title. The script keeps `2 s ago` current."""
        if at is None:
            return "–"
        there = self.local(at)
        stamp = there.isoformat()
        full = f"{stamp[:10]} {stamp[11:19]} {there.tzname()}"
        live = " data-ago" if not exact and 0 <= self.age(at) < 60 else ""
        # Times need no escaping, and a list has hundreds of them.
        label = self.text(at, exact=exact)
        return Markup(f'<time datetime="{stamp}" title="{full}"{live}>{label}</time>')

    def until(self, at: datetime) -> str:
        """Return a countdown, which the script updates during the last hour."""
        left = max(0.0, -self.age(at))
        live = Markup(" data-in") if left < 3600 else ""
        return Markup('<time datetime="{}"{}>{}</time>').format(at.isoformat(), live, format_duration(left))

    def ticking(self) -> str:
        """Return the current time, which the script updates."""
        return Markup("<time data-now>{}</time>").format(f"{self.local(self.now):%H:%M:%S}")


# -- bars --------------------------------------------------------------------------------------------------------------


def bars(counts: Sequence[int], *, width: int, height: int, hot: bool = False, most: int = 0) -> str:
    """Return one SVG bar per count, newest on the right. Charts that are compared share the tallest count, `most`."""
    step = width / BARS
    most = max([most, *counts])
    kind = ' class="hot"' if hot else ""  # the CSP forbids inline styles
    drawn = []
    for place, count in enumerate(counts, BARS - len(counts)):
        if count:
            # A sublinear scale keeps one failure visible next to hundreds.
            tall = max(3.0, (height - 2 if height < 50 else height - 16) * (count / most) ** 0.6)
            at = round(place * step + step / 6, 1)
            wide = round(step * 5 / 6, 1)
            drawn.append(f'<rect x="{at:g}" y="{height - tall:.1f}" width="{wide:g}" height="{tall:.1f}"{kind}/>')
    return Markup("".join(drawn))


def describe_chart(counts: Sequence[int], clock: TimeFormatter) -> str:
    """Describe a chart for screen readers."""
    seen = [place for place, count in enumerate(counts) if count]
    if not seen:
        return "None in the last 3 hours"

    def at(place: int) -> str:
        return f"{clock.local(clock.now - BAR * (len(counts) - place)):%H:%M}"

    total = sum(counts)
    end = seen[-1] + 1
    until = "now" if end == len(counts) else at(end)
    rest = "" if end == len(counts) else ", none since"
    if len(seen) == 1:
        return f"{number(total)} at about {at(seen[0])}{rest}"
    return f"{number(total)} between {at(seen[0])} and {until}, up to {number(max(counts))} in 5 minutes{rest}"


# -- arguments ---------------------------------------------------------------------------------------------------------


def value_text(value: Any, *, indent: int | None = None) -> str:
    """Format a value as JSON. With `indent`, long nested values span several lines."""
    plain = json.dumps(value, ensure_ascii=False, default=str)
    parts: list[Any] = value if isinstance(value, list) else []
    # Keep flat lists on one line.
    nested = isinstance(value, dict) or any(isinstance(part, (dict, list)) for part in parts)
    if indent is None or len(plain) < 80 or not nested:
        return plain
    return json.dumps(value, ensure_ascii=False, default=str, indent=indent)


def with_names(payload: Any, signature: inspect.Signature) -> Any:
    """Return a payload with its positional arguments named after their parameters, if they fit the signature."""
    match payload:
        case {"args": [_, *_] as positional, "kwargs": dict(named)} if len(payload) == 2:
            with suppress(TypeError):
                if (bound := signature.bind_partial(*positional).arguments).keys().isdisjoint(named):
                    return {"args": [], "kwargs": bound | named}
    return payload


def arguments(payload: Any) -> list[tuple[str, Any]]:
    """Return a payload's (name, value) pairs. Positional arguments are numbered."""
    if isinstance(payload, Mapping) and set(payload) <= {"args", "kwargs"}:
        positional = payload.get("args") or []
        named = payload.get("kwargs") or {}
        return [(str(place), value) for place, value in enumerate(positional, 1)] + list(named.items())
    if isinstance(payload, Mapping):
        return list(payload.items())
    return [] if payload is None else [("message", payload)]


def in_one_line(payload: Any) -> str:
    """Format arguments on one line: `account_id 4711, points 50`."""
    parts = (f"{name} {value if isinstance(value, str) else value_text(value)}" for name, value in arguments(payload))
    return truncate(", ".join(parts), 120)


def truncate(text: str, longest: int) -> str:
    """Truncate a string to one line."""
    flat = " ".join(text[: longest * 4].split())
    return flat if len(flat) <= longest else flat[: longest - 1] + "…"


def body_text(body: bytes) -> str:
    """Return the start of a message body, as text or as a bytes literal."""
    try:
        text = body.decode()
    except UnicodeDecodeError:
        text = repr(body)
    return text if len(text) <= MAX_BODY_LENGTH else f"{text[:MAX_BODY_LENGTH]}…"


# -- addresses ---------------------------------------------------------------------------------------------------------


def build_url(path: str, query: Mapping[str, Any] | None = None, /, **changed: Any) -> str:
    """Build a URL, omitting empty parameters."""
    together = {**(query or {}), **changed}
    pairs = [(name, value) for name, value in together.items() if value not in (None, "", ())]
    return path + (f"?{urlencode(pairs, doseq=True, quote_via=quote)}" if pairs else "")


def format_cursor(cursor: PageCursor) -> str:
    """Format a page cursor for a URL."""
    return f"{cursor[0].isoformat()}~{cursor[1]}"


def parse_cursor(text: str | None, parameter: str = "after") -> PageCursor | None:
    """Parse the output of `format_cursor`. Raises UsageError, which names the query's `parameter`."""
    if text is None:
        return None
    at, _, row_id = text.partition("~")
    with suppress(ValueError, OverflowError):
        if 0 <= int(row_id) < 2**63:
            return datetime.fromisoformat(at).astimezone(UTC), int(row_id)
    raise UsageError(f"{parameter} must be a cursor from a Link header or a link to the next page, got {text!r}.")
