"""Report a command's known errors with a message and an exit code instead of a traceback."""

from collections.abc import Iterator
from contextlib import contextmanager

import click
lazy from sqlalchemy.exc import ArgumentError, DBAPIError

from harness.core.errors import HarnessError
from harness.core.text import with_dev_hint
from harness.ops.cli.output import one_line
from harness.ops.cli.terminal import COMMAND, fail, where
from harness.runtime import Runtime
lazy from harness.db.errors import (
    DatabaseUnavailable,
    SchemaOutdated,
    explain_setup_error,
    first_line,
    is_unavailable,
    sqlstate,
)
lazy from harness.ops.cli.database_variable import USES_VARIABLE
lazy from harness.ops.errors import AuditUnavailable
lazy from harness.settings import read_database_variable

#: Commands that change no jobs.
_READS = ("list", "show", "inbox", "job", "runs", "status", "check", "causes", "metrics", "health", "verify", "export")


@contextmanager
def explain_errors(ctx: click.Context) -> Iterator[None]:
    """End the command with an explanation if the block raises a known error."""
    try:
        yield
    except click.exceptions.Exit, click.ClickException:  # as after --help, which must not import the errors below
        raise
    except AuditUnavailable as error:
        fail(f"{error}. Nothing was shown or changed.")
    except SchemaOutdated as error:
        fail(with_dev_hint(f"Cannot use {where(Runtime.of(ctx.obj.app))}. {error}"))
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
    return with_dev_hint(
        f"PostgreSQL is unavailable at {where(Runtime.of(ctx.obj.app))}: {why}{lost} Check that it is running and "
        f"that {_advise_on_origin(ctx)}"
    )


def _advise_on_origin(ctx: click.Context) -> str:
    """End a sentence with the setting that the failed connection has come from."""
    origin = None if ctx.meta.get(USES_VARIABLE) else Runtime.of(ctx.obj.app).adapters.find_origin()
    if not read_database_variable():
        return f"{origin or 'harness_database_url'} is correct."
    if origin is None:
        return "HARNESS_DATABASE_URL is correct."
    return f"{origin} is correct. It is the app's own login that failed, and HARNESS_DATABASE_URL does not replace it."
