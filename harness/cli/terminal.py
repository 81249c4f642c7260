"""What every command shares: the app's harness, options, exit codes, and how text and JSON are written."""

import json
import os
import pwd
import shutil
import sys
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from functools import wraps
from typing import Any, NoReturn

import click

from harness.admin.identity import Identity
from harness.admin.service import Admin
from harness.app import Harness
from harness.core.durations import parse_duration, parse_time
from harness.core.quoting import escape, quote
from harness.core.text import masked, with_app
from harness.db.urls import parse_url
from harness.deprecated.names import with_old_json_keys

#: The exit codes, as every --help says them.
OK, REFUSED, USAGE, NOTHING, PARTLY = 0, 1, 2, 3, 4
EXIT_CODES = "Exit codes: 0 done; 1 error or refused; 2 wrong usage; 3 nothing matched; 4 some of it failed."

#: Where the name of the command is kept.
COMMAND = "harness.command"
_UNITS = {"s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800}
#: How far the second line of an entry stands in.
INDENT = "    "


def current_harness() -> Harness:
    """The harness of the app behind `celery -A`. Raises UsageError without an app."""
    context = click.get_current_context()
    root = context.find_root()
    if "app" in root.params and root.params["app"] is None:
        words = context.command_path.removeprefix(f"{root.command_path} ")
        raise click.UsageError(f"Which app? Name its module: celery -A yourapp {words}")
    context.meta[COMMAND] = context.command.name
    return Harness.of(context.obj.app)


def current_admin(actor: str | None = None) -> Admin:
    """Return the admin layer for this command. Holding the database credentials implies every permission."""
    harness = current_harness()
    try:
        harness.app.loader.import_default_modules()  # the tasks' type hints determine what is masked
    except Exception as error:  # a broken task module must not lock operators out during an incident
        click.echo(
            f"Warning: cannot import the app's tasks, so secrets may not be masked: {line(repr(error))}", err=True
        )
    return Admin(harness, Identity.superuser(actor or os_user()), timeout=0)


def where(harness: Harness) -> str:
    """The tables that a command works on, without the password of their database."""
    settings = harness.settings
    url = parse_url(harness.database_url).render_as_string(hide_password=True)
    return f"schema {settings.schema_name!r} of {masked(url)}"


def again(*more: object) -> str:
    """The command that this process runs, with more options, to be pasted."""
    return " ".join(map(quote, ["celery", *sys.argv[1:], *map(str, more)]))


class Refusal(click.ClickException):
    """Ends a command with a message on stderr and a code."""

    def __init__(self, message: str, code: int) -> None:
        super().__init__(plain(masked(message)))
        self.exit_code = code  # type: ignore[misc]


def refuse(message: str, code: int = REFUSED) -> NoReturn:
    """End the command with this message on stderr."""
    raise Refusal(message, code)


# -- options ----------------------------------------------------------------------------------------------------------


def os_user() -> str:
    """Who runs this command, for the audit log."""
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return f"uid {os.getuid()}"


actor_option = click.option(
    "--actor", default=os_user, show_default="the OS user", help="Who you are, for the audit log."
)
reveal_option = click.option("--reveal", is_flag=True, help="Show masked values. This is recorded in the audit log.")
json_option = click.option("--json", "as_json", is_flag=True, help="Write JSON instead of text.")


def options(*several: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Several options or arguments as one decorator, in this order."""

    def add(function: Any) -> Any:
        for option in reversed(several):
            function = option(function)
        return function

    return add


class Duration(click.ParamType):  # type: ignore[type-arg]  # not generic in older click
    """`90s`, `15m`, `2h`, `7d`, `1d12h`: seconds."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, float):
            return value
        try:
            return parse_duration(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


class Moment(click.ParamType):  # type: ignore[type-arg]  # not generic in older click
    """A time in ISO 8601. Without a zone it is this machine's."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> datetime:
        try:
            return (value if isinstance(value, datetime) else parse_time(value)).astimezone()
        except (ValueError, OverflowError) as error:
            self.fail(str(error), param, ctx)


def choice(values: Iterable[str]) -> Any:
    """Return a parameter type that accepts one of `values` in any case."""
    return click.Choice([str(value) for value in values], case_sensitive=False)


def until_options(function: Any) -> Any:
    """--until TIME or --for DURATION, as the one argument `until`: a time, seconds from now, or None."""

    @click.option("--until", type=Moment(), help="Until this time, in ISO 8601: 2026-12-24T18:00.")
    @click.option("--for", "span", type=Duration(), metavar="DURATION", help="For so long from now: 15m, 2h, 1d12h.")
    @wraps(function)
    def read(*args: Any, until: datetime | None, span: float | None, **more: Any) -> Any:
        if until is not None and span is not None:
            raise click.UsageError("Give --until or --for, not both.")
        return function(*args, until=span if until is None else until, **more)

    return read


# -- output -----------------------------------------------------------------------------------------------------------


def say(text: str = "") -> None:
    """Write text for people."""
    click.echo(with_app(plain(text)))


def write_line(text: str = "") -> None:
    """Print exactly one line, so that a line break in an ID, name or note cannot forge output."""
    say(escape(text))


def write_json(value: Any) -> None:
    """Write a value for machines: times in ISO 8601, bytes in hexadecimal."""
    command = click.get_current_context().command_path.rpartition("harness ")[2]
    value = with_old_json_keys(command.replace(" retry", " replay"), value)
    click.echo(
        json.dumps(value, indent=2, default=lambda one: one.hex() if isinstance(one, bytes) else one.isoformat())
    )


def width(otherwise: int = 160) -> int:
    """Of the terminal, or of COLUMNS; `otherwise` where the output goes elsewhere."""
    return shutil.get_terminal_size((otherwise, 0)).columns


def plain(text: str) -> str:
    """`text` without what would steer the terminal: payloads and errors come from strangers."""
    return "".join(c if c.isprintable() or c in "\n\t" else f"\\x{ord(c):02x}" for c in text)


def line(text: str, longest: int = 80) -> str:
    """The beginning of `text` on one line."""
    flat = " ".join(plain(text).split())
    return flat if len(flat) <= longest else flat[: max(longest, 1) - 1] + "…"


def short(error_type: str) -> str:
    """The name of an error without its module: where there is little room, its message has it."""
    return error_type.rpartition(".")[2]


def span(seconds: float) -> str:
    """A length of time in its two largest units: `2h 5m`."""
    left, words = round(abs(seconds)), []
    for unit in "dhms":
        count, left = divmod(left, _UNITS[unit])
        if count:
            words.append(f"{count}{unit}")
    return " ".join(words[:2]) or "0s"


def moment(value: datetime | None) -> str:
    """A time to the second, with its zone."""
    return "" if value is None else value.isoformat(sep=" ", timespec="seconds")


def many(count: int, noun: str) -> str:
    """`1 job`, `2 jobs`, `1 delivery`, `2 deliveries`."""
    several = f"{noun[:-1]}ies" if noun.endswith("y") and noun[-2:-1] not in "aeiou" else f"{noun}s"
    return f"{count} {noun if count == 1 else several}"


def write_entries(head: Sequence[str], rows: Iterable[tuple[Sequence[str], str | Sequence[str]]]) -> None:
    """Write a list: short values below the names of `head`, then a text, or several lines that are whole already.

    A name that begins with `>` stands at the right of its column. The last column may be as long as it likes, so that
    it can be copied whole; the text is cut at the width of the terminal.
    """
    made = [([" ".join(escape(value).split()) for value in values], detail) for values, detail in rows]
    names = [name.removeprefix(">") for name in head]
    widths = [max(len(row[i]) for row in [names, *(values for values, _ in made)]) for i in range(len(head))]

    def laid(values: Sequence[str]) -> str:
        cells = [v.rjust(w) if name[0] == ">" else v.ljust(w) for v, w, name in zip(values, widths, head, strict=True)]
        return "  ".join(cells).rstrip()

    say(laid(names))
    for values, detail in made:
        say(laid(values))
        for text in [line(detail, width() - len(INDENT))] if isinstance(detail, str) else detail:
            write_line(INDENT + text)
