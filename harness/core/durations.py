"""Parse the durations and timestamps used in settings, commands and the HTTP API."""

import logging
import re
import time
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from typing import Any
from zoneinfo import ZoneInfo

from harness.core.errors import UsageError

log = logging.getLogger("harness")

#: Times that a driver can read back in any session's time zone.
_EARLIEST = datetime(1970, 1, 1, tzinfo=UTC)
_LATEST = datetime(9999, 1, 1, tzinfo=UTC)
_UNITS = {
    name: seconds
    for seconds, names in (
        (0.001, "ms millisecond milliseconds"),
        (1, "s sec secs second seconds"),
        (60, "m min mins minute minutes"),
        (3600, "h hr hrs hour hours"),
        (86_400, "d day days"),
        (604_800, "w week weeks"),
    )
    for name in names.split()
}
_PART = re.compile(r"([0-9]+(?:\.[0-9]+)?)\s*([a-z]+)[\s,]*")
_MAX_SECONDS = 1000 * 365 * 86_400
#: The times that `fromisoformat` reads whole. It takes `02.59` for 02:00, and a date's offset for its time of day.
_ISO_TIME = re.compile(
    r"""\d{4} -? (\d\d -? \d\d | W\d\d (-?\d)?)
    (
        [^\d+-] \d\d (:?\d\d (:?\d\d ([.,]\d+)?)?)?
        ([+-] \d\d (:?[0-5]\d (:?[0-5]\d)?)?)?
    )?""",
    re.VERBOSE,
)


def parse_duration(value: str | timedelta) -> float:
    """Return the seconds in a duration such as `90s`, `2H`, `1h 30m` or `6 days`. Raises ValueError."""
    if isinstance(value, timedelta):
        return value.total_seconds()
    text = value.strip().lower()
    parts = _PART.findall(text)
    if not parts or _PART.sub("", text) or any(unit not in _UNITS for _, unit in parts):
        raise ValueError(f"{value!r} is not a duration. Write it like 90s, 15m, 2h, 7d or 1h 30m.")
    seconds = sum(float(number) * _UNITS[unit] for number, unit in parts)
    if seconds > _MAX_SECONDS:
        raise ValueError(f"{value!r} is longer than a thousand years.")
    if ambiguity := _describe_ambiguity(value):
        log.warning("%s It is read as minutes.", ambiguity)
    return seconds


def reject_months(value: object) -> None:
    """Raise UsageError for the unit `M`. In a retention period or an age, minutes would delete or hide too much."""
    if isinstance(value, str) and (ambiguity := _describe_ambiguity(value)):
        raise UsageError(ambiguity)


def _describe_ambiguity(text: str) -> str | None:
    """Explain a capital `M`, which many tools read as months. After hours, as in `1H30M`, it can only be minutes."""
    follows_hours = False
    for number, unit in re.findall(_PART.pattern, text, re.IGNORECASE):
        if unit == "M" and not follows_hours:
            days = f"{float(number) * 30:g}d"
            return f"The M in {text!r} could mean minutes or months. Write {number}min or {days} instead of {number}M."
        follows_hours = _UNITS.get(unit.lower()) == _UNITS["h"]
    return None


def format_duration(seconds: float) -> str:
    """Format a duration: `9 s`, `2 min 48 s`, `26 min`, `3 h 5 min`, `6 days`."""
    left = max(round(seconds), 0)
    parts: list[tuple[int, str]] = []
    for name, size in (("day", 86_400), ("h", 3600), ("min", 60), ("s", 1)):
        count, rest = divmod(left, size)
        if count or parts:
            parts.append((count, "days" if name == "day" and count != 1 else name))
            # Drop the second unit when it is insignificant.
            if len(parts) == 2 or count >= 10 or name == "day":
                break
        left = rest
    return " ".join(f"{count} {name}" for count, name in parts if count) or "0 s"


def format_seconds(seconds: float | None) -> str:
    """Format the duration of a run: `0.4 ms`, `35 ms`, `2.4 s`, `26 min`, or `–` if it is unknown."""
    if seconds is None:
        return "–"
    if 0 < seconds < 0.00095:
        return f"{max(seconds * 1000, 0.1):.1f} ms"
    if seconds < 0.9995:
        return f"{seconds * 1000:.0f} ms"
    return f"{seconds:.1f} s" if seconds < 10 else format_duration(seconds)


def coerce_duration(value: Any, unit: float = 1.0) -> Any:
    """Convert a duration to a number of `unit` seconds, and "off" to None. Numbers pass through unchanged."""
    if isinstance(value, str):
        if value.strip().lower() in ("off", "none"):
            return None
        try:
            return float(value)
        except ValueError:
            pass
    return parse_duration(value) / unit if isinstance(value, (str, timedelta)) else value


def parse_time(value: str) -> datetime:
    """Parse ISO 8601, optionally followed by `UTC` or a zone name. Naive if it has no zone. Raises ValueError."""
    text = re.sub(r"\s+(?:UTC|GMT)?(?=[+-]\d)", "", value.strip(), flags=re.IGNORECASE)
    named = re.fullmatch(r"(.*\d)\s*([A-Za-z][A-Za-z_/-]*)", text)
    try:
        if not _ISO_TIME.fullmatch(iso := named[1] if named else text):
            raise ValueError("not read whole")
        parsed = datetime.fromisoformat(iso)
        if named and parsed.tzinfo:
            raise ValueError("two zones")
        return parsed.replace(tzinfo=_parse_zone(named[2])) if named else parsed
    except ValueError, KeyError, OSError:
        raise ValueError(
            f"{value!r} is not a time. Write it like 2027-01-02 18:00 UTC, or in ISO 8601: 2027-01-02T18:00+01:00."
        ) from None


def _parse_zone(name: str) -> tzinfo:
    if name.upper() in ("Z", "UTC", "GMT"):
        return UTC
    if name.upper() in time.tzname:
        return timezone(-timedelta(seconds=time.timezone if name.upper() == time.tzname[0] else time.altzone))
    return ZoneInfo(name)


def clamp_time(moment: datetime) -> datetime:
    """Bring a time such as `datetime.min` or `datetime.max`, which must be aware, into the range that is stored."""
    return _EARLIEST if moment < _EARLIEST else _LATEST if moment > _LATEST else moment
