"""The `dev` command."""

from pathlib import Path
from typing import Any

import click

from harness.ops.cli.terminal import EXIT_CODES
lazy from harness.dev.supervisor import DevRun

LOG_LEVELS = ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL", "FATAL")


@click.command(epilog=EXIT_CODES)
@click.option(
    "--data",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path(".harness"),
    show_default=True,
    help="Data directory of the embedded servers.",
)
@click.option(
    "--concurrency", "pool_size", type=click.IntRange(1), default=2, show_default=True, help="Worker pool size."
)
@click.option(
    "-Q",
    "--queues",
    metavar="NAMES",
    help="Comma-separated queues that the worker reads.  [default: task_queues, or the default queue]",
)
@click.option(
    "-l",
    "--loglevel",
    type=click.Choice(LOG_LEVELS, case_sensitive=False),
    default="INFO",
    show_default=True,
    help="Log level of the worker and beat.",
)
@click.option("--console/--no-console", default=None, help="Start the console.  [default: if it is installed]")
@click.option("--flower/--no-flower", default=None, help="Start Flower.  [default: if it is installed]")
@click.option(
    "--configured",
    "on_configured",
    is_flag=True,
    help="Use the app's configured servers, and create or migrate the tables there.",
)
@click.option(
    "--reload",
    is_flag=True,
    help="Restart the worker, beat and the console when a Python file changes in this directory or the app's package.",
)
@click.pass_context
def dev(ctx: click.Context, /, **options: Any) -> None:
    """Run a complete development stack.

    Starts PostgreSQL, a broker, a worker, beat, the console and Flower; Ctrl-C stops them all. The embedded
    servers require the dev-server extra. An app with sessions= or database= must read DATABASE_URL, which is set to the
    embedded PostgreSQL. With --configured, it uses the configured servers instead: it migrates that database and
    consumes those queues.

    With --reload, running jobs get 30 seconds to finish before each restart. If an edit breaks the app, the servers
    keep running, and jobs wait for the next edit.
    """
    name = ctx.find_root().params.get("app")
    if not isinstance(name, str):
        raise click.UsageError("Specify the Celery app: celery -A yourapp harness dev")
    ctx.exit(DevRun(name, **options).run())
