"""The `harness` command group.

Celery loads this in every process, including workers, so each command's module is imported on demand.
"""

import logging
from collections import UserDict
from importlib import import_module
from typing import Any

import click
from sqlalchemy.exc import ArgumentError, DBAPIError

from harness.core.errors import HarnessError
from harness.core.text import with_app
from harness.db.errors import (
    DatabaseUnavailable,
    SchemaOutdated,
    explain_setup_error,
    first_line,
    is_unavailable,
    sqlstate,
)
from harness.observe import event_log
from harness.ops.cli.terminal import ARGUMENTS, COMMAND, EXIT_CODES, fail, one_line, where
from harness.ops.errors import AuditUnavailable
from harness.runtime import Runtime

#: Commands that change no jobs.
_READS = ("list", "show", "inbox", "job", "status", "check", "causes", "metrics", "health", "verify", "export")
#: Each command's module, which is in this package unless it has a full path, and its name there.
_WHERE = {
    "check": ("check", "check"),
    "adopt": ("adopt", "adopt"),
    "migrate": ("migrate", "migrate"),
    "dev": ("harness.dev.command", "dev"),
    "relay": ("serve", "relay"),
    "receive": ("serve", "receive"),
    "watch": ("serve", "watch"),
    "metrics": ("serve", "metrics"),
    "health": ("check", "health"),
    "console": ("console", "console"),
    "dead-letters": ("dead_letters", "dead_letters"),
    "status": ("status", "status"),
    "job": ("job", "job"),
    "cancel": ("status", "cancel"),
    "attachment": ("job", "attachment"),
    "inbox": ("inbox", "inbox"),
    "explain": ("explain", "explain"),
    "pause": ("pause", "pause"),
    "resume": ("pause", "resume"),
    "limits": ("limits", "limits"),
    "schedule": ("pause", "schedule"),
    "reorder": ("inbox", "reorder"),
    "enqueue": ("enqueue", "enqueue"),
    "replay-sweep": ("dead_letters", "replay_sweep"),
    "prune": ("dead_letters", "prune"),
    "erase": ("erase", "erase"),
    "audit": ("audit", "audit"),
    "alerts": ("alerts", "alerts"),
}


class HarnessGroup(click.Group):
    """A group that reports known errors with a message and an exit code instead of a traceback."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        from harness.ops.cli.deprecated import translate

        ctx.meta[ARGUMENTS] = [*args]
        name, command, args = super().resolve_command(ctx, args)
        return (name, None, args) if command is None else (name, *translate(command, args))

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return self._invoke(ctx)
        except click.ClickException as error:
            error.message = with_app(error.message)  # type: ignore[misc]
            raise

    def _invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except AuditUnavailable as error:
            fail(f"{error}. Nothing was shown or changed.")
        except SchemaOutdated as error:
            fail(f"Cannot use {where(Runtime.of(ctx.obj.app))}. {error}")
        except DatabaseUnavailable as error:
            fail(_describe_outage(ctx, str(error)))
        except HarnessError as error:
            fail(str(error))
        except DBAPIError as error:
            fail(_database(ctx, error))
        except ArgumentError as error:
            # The harness's URL is validated with the settings, so this one is the application's.
            fail(f"SQLAlchemy raised an error while loading the app: {error}")
        except UnicodeEncodeError as error:
            if error.encoding != "utf-8":  # the terminal cannot encode the output
                raise
            # Python represents arguments in another encoding with lone surrogates.
            fail(f"{one_line(repr(error.object))} cannot be searched or stored: it is not UTF-8.")


def _database(ctx: click.Context, error: DBAPIError) -> str:
    first = first_line(error)
    if is_unavailable(error):
        return _describe_outage(ctx, first)
    harness = Runtime.of(ctx.obj.app)
    role = harness.database.url.username or "ROLE"
    if (text := explain_setup_error(error, where(harness), role)) is not None:
        return text
    return f"PostgreSQL error ({sqlstate(error)}): {first}"


def _describe_outage(ctx: click.Context, why: str) -> str:
    why = " ".join(part if part.endswith((".", "?", "!")) else f"{part}." for part in map(str.strip, why.splitlines()))
    lost = "" if ctx.meta.get(COMMAND) in _READS else " The current transaction was not committed."
    return (
        f"PostgreSQL is unavailable at {where(Runtime.of(ctx.obj.app))}: {why}{lost} Check that it is running and "
        "that harness_database_url or HARNESS_DATABASE_URL is correct."
    )


class _Commands(UserDict[str, Any]):
    """The commands by name; a value is imported when it is read."""

    def __getitem__(self, name: str) -> click.Command:
        module, attribute = super().__getitem__(name)
        command: click.Command = getattr(
            import_module(module if "." in module else f"{__package__}.{module}"), attribute
        )
        return command


@click.group(cls=HarnessGroup, epilog=EXIT_CODES, commands=_Commands(_WHERE))
@click.version_option(import_module("harness").__version__, message="celery-job-harness %(version)s")
def harness() -> None:
    """Operate exactly-once Celery jobs.

    Commands use the app's database, or HARNESS_DATABASE_URL if set, and only touch rows of its harness_service.
    """
    # Without a handler, Python would print events such as a cancellation to the terminal.
    if not event_log.handlers:
        event_log.addHandler(logging.NullHandler())
