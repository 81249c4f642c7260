"""The `migrate` command."""

import math
from dataclasses import dataclass
from typing import Any

import click
lazy from alembic.util import CommandError
lazy from sqlalchemy.exc import DBAPIError

from harness.core.durations import coerce_duration
from harness.ops.cli.options import json_option
from harness.ops.cli.output import echo, write_json
from harness.ops.cli.terminal import FAILED, OK, current_admin, current_harness, exit_with, fail, where
from harness.runtime import Runtime
from harness.schema.migrations import LockTimeouts, MigrationBlocked, grants
lazy from harness.db.errors import INSUFFICIENT_PRIVILEGE, first_line, sqlstate
lazy from harness.db.timeouts.resuming import wait_for_resume
lazy from harness.features.once import table as once_table
lazy from harness.features.once.api import get_once_databases
lazy from harness.schema import migrations
lazy from harness.schema.downgrades import describe_dropped
lazy from harness.schema.revisions import OLDEST, SchemaStatus, get_schema_status, newest_revision, revisions
lazy from harness.schema.tables import tables_of

BLOCKED = 5
CODES = (
    "Exit codes: 0 success; 1 error, or with --check, outdated tables; 2 usage error; 5 timed out waiting for a lock."
)
_DEFAULTS = LockTimeouts()


class Seconds(click.FloatRange):
    """A positive duration within PostgreSQL's limit of 32-bit milliseconds."""

    def __init__(self) -> None:
        super().__init__(0, 2_147_483, min_open=True)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        try:
            value = coerce_duration(value) or 0
        except ValueError as error:
            self.fail(str(error), param, ctx)
        seconds = float(super().convert(value, param, ctx))
        if math.isnan(seconds):
            self.fail(f"{value!r} is not a number of seconds.", param, ctx)
        return seconds


@click.command(epilog=CODES)
@click.option("--check", is_flag=True, help="Only check: exit with 1 if the tables are missing or outdated.")
@click.option("--sql", is_flag=True, help="Print the SQL for psql instead of running it.")
@click.option("--from", "since", metavar="REVISION", help="With --sql: the starting revision, or 'base' for no tables. "
              "Read from the database by default.")  # fmt: skip
@click.option("--concurrently", is_flag=True, help="With --sql: build indexes without blocking writers. The "
              "script must then not run inside a transaction.")  # fmt: skip
@click.option("--grants", "role", metavar="ROLE", help="Print the GRANT statements for a role that is not the owner.")
@click.option("--once-databases", "for_once", is_flag=True,
              help="With --sql or --grants: print the statements for harness_once_databases instead.")  # fmt: skip
@click.option("--down", metavar="REVISION", help="Downgrade to this revision; 'base' drops every table.")
@click.option("--yes", is_flag=True, help="Confirm that --down may drop data.")
@click.option("--lock-timeout", type=Seconds(), default=_DEFAULTS.lock_timeout, show_default=True,
              metavar="SECONDS", help="Maximum wait for a lock. Workers are blocked meanwhile.")  # fmt: skip
@click.option("--tries", type=click.IntRange(1), default=_DEFAULTS.tries, show_default=True,
              help="Maximum number of attempts, with backoff.")  # fmt: skip
@json_option
@click.pass_context
def migrate(
    ctx: click.Context,
    check: bool,
    sql: bool,
    since: str | None,
    concurrently: bool,
    role: str | None,
    for_once: bool,
    down: str | None,
    yes: bool,
    lock_timeout: float,
    tries: int,
    as_json: bool,
) -> None:
    """Create or upgrade the tables.

    They are created in harness_schema (default: core). It is safe to run on every deploy: it does nothing if the tables
    are current or newer, and concurrent runs are serialised. Each of harness_once_databases gets the table of once().
    It waits up to a minute for a suspended server, unless you have set a connection timeout.
    """
    if sum((check, sql, role is not None, down is not None)) > 1:
        raise click.UsageError("--check, --sql, --grants and --down are mutually exclusive.")
    if role is not None and not role.strip():
        raise click.UsageError("--grants needs the name of a role.")
    if since is not None and not sql:
        raise click.UsageError("--from requires --sql.")
    if concurrently and not sql:
        raise click.UsageError("--concurrently requires --sql. Without it, a large or busy table is indexed that way.")
    if for_once and not sql and role is None:
        raise click.UsageError("--once-databases requires --sql or --grants. Without them, all databases are covered.")
    ctx.with_resource(wait_for_resume())
    tables = _Tables(current_harness(), LockTimeouts(lock_timeout=lock_timeout, tries=tries), as_json)
    if for_once:
        table = tables_of(tables.schema).once_fences
        statements = once_table.build_statements(table) if role is None else once_table.build_grants(table, role)
        click.echo("\n".join(f"{statement};" for statement in statements))
    elif role is not None:
        expires = isinstance(current_harness().settings.audit_messages_ttl, float)
        click.echo("\n".join(f"{statement};" for statement in grants(tables.schema, role, expire_messages=expires)))
    elif sql:
        tables.write_sql(since, concurrently=concurrently)
    elif check:
        exit_with(tables.check())
    else:
        tables.change(down, yes=yes)


@dataclass(frozen=True)
class _Tables:
    """Migration operations on one schema."""

    harness: Runtime
    timeouts: LockTimeouts
    as_json: bool

    @property
    def schema(self) -> str:
        return self.harness.settings.schema_name

    @property
    def where(self) -> str:
        return where(self.harness)

    def revision(self) -> str | None:
        """Return the schema's revision, or None without tables."""
        return current_admin(import_tasks=False).maintenance.revision()

    def visit_once_databases(self, *, create: bool) -> list[dict[str, Any]]:
        """Look for the table in each of `once_databases`, or create it. Report each as soon as it has answered."""
        words = {True: "created", False: "up to date"} if create else {True: "up to date", False: "missing"}
        found = []
        for visit in get_once_databases(self.harness).visit(
            once_table.create_table if create else once_table.has_table
        ):
            status = "failed" if visit.result is None else words[visit.result]
            found.append({"name": visit.name, "status": status, "error": visit.error and visit.problem})
            if visit.error is None and not self.as_json:
                echo(f"{self.schema}.once_fences of {visit.name}: {status}")
        return sorted(found, key=lambda each: each["name"])

    def write_json(self, before: str | None, current: str | None, others: list[dict[str, Any]]) -> None:
        """Print the previous, current and newest revisions, and the state of any `once_databases`."""
        status = get_schema_status(current)
        facts = {"schema": self.schema, "before": before, "current": current, "status": status}
        once = {"once_databases": others} if others else {}
        write_json(facts | {"newest": newest_revision(), "oldest": OLDEST} | once)

    def write_sql(self, since: str | None, *, concurrently: bool) -> None:
        """Print the migration SQL. With `since`, no connection is needed."""
        start = self.revision() if since is None else None if since == "base" else since
        try:
            script = migrations.migration_sql(self.schema, start, timeouts=self.timeouts, concurrently=concurrently)
        except CommandError as error:
            fail(f"There is no migration path from {start} to {newest_revision()}: {error}.")
        click.echo(script, nl=False)

    def check(self) -> int:
        """Report the schema's status and return the exit code."""
        current = self.revision()
        newest = newest_revision()
        status = get_schema_status(current)
        good = status in (SchemaStatus.UP_TO_DATE, SchemaStatus.AHEAD)
        others = self.visit_once_databases(create=False)
        if self.as_json:
            self.write_json(current, current, others)
        elif status is SchemaStatus.UP_TO_DATE:
            echo(f"{self.where}: {current}, up to date")
        elif good:
            echo(f"{self.where}: {current}, from a newer release; this release has {newest}")
        else:
            works = " (this release's workers start on it, with a warning)" if status is SchemaStatus.BEHIND else ""
            fail(
                f"{self.where} {_describe(current)}{works}, this release needs {newest}: "
                "celery -A yourapp harness migrate"
            )
        _fail_unless_migrated(others)
        return OK if good else FAILED

    def change(self, down: str | None, *, yes: bool) -> None:
        """Migrate and report the revisions."""
        before = self.revision()
        newest = newest_revision()
        if down is None and get_schema_status(before) is SchemaStatus.AHEAD:
            # A rollback to this release must succeed, because it works on newer tables.
            click.echo(
                f"{self.where} is at {before}, which this release does not know: a newer release has migrated it. "
                f"Nothing was done. Adjacent releases can share the tables; this release has {newest}.",
                err=True,
            )
        elif down is None or yes:
            self._migrate(before, down)
        else:
            fail(
                f"--down {down} drops tables or columns of {self.where}, with their fences and dead letters. Jobs "
                f"could run a second time, and failures would be lost.{self._describe_dropped(before, down)} "
                "Nothing was done. To confirm, add --yes."
            )
        after = self.revision()
        others = self.visit_once_databases(create=True) if down is None else []
        if self.as_json:
            self.write_json(before, after, others)
        elif before != after:
            echo(f"{self.where}: {before or 'nothing'} → {after or 'nothing'}")
        else:
            echo(f"{self.where}: {after or 'nothing'}" + ("" if after not in revisions() else ", up to date"))
        _fail_unless_migrated(others)

    def _describe_dropped(self, current: str | None, target: str) -> str:
        known = revisions()
        if current not in known or target not in ("base", *known[: known.index(current)]):
            return ""
        dropped = describe_dropped(self.harness.database, self.schema, current, target)
        if not dropped:
            return " The tables that it drops are empty."
        has_tasks = any("waiting task" in phrase for phrase in dropped)
        advice = " To keep the waiting tasks, first run `celery -A yourapp harness leave`." if has_tasks else ""
        return f" It would drop {', '.join(dropped)}.{advice}"

    def _migrate(self, before: str | None, down: str | None) -> None:
        wanted = newest_revision() if down is None else down
        try:
            current_admin(import_tasks=False).maintenance.migrate(self.timeouts, down=down)
        except MigrationBlocked as blocked:
            fail(f"{blocked} It {_describe(self.revision())} now.", BLOCKED)
        except DBAPIError as error:
            if sqlstate(error) != INSUFFICIENT_PRIVILEGE:
                raise
            advice = " ".join(getattr(error, "__notes__", ()))
            fail(f"This database role may not migrate {self.where}: {first_line(error)}. {advice}")
        except CommandError as error:
            fail(
                f"{self.where} {_describe(before)} and cannot be migrated to {wanted}: {error}. An unknown "
                "revision belongs to a newer release of celery-job-harness: install that one."
            )


def _fail_unless_migrated(databases: list[dict[str, Any]]) -> None:
    if unusable := [each for each in databases if each["status"] in ("failed", "missing")]:
        problems = "".join(f"\n  {each['error'] or each['name']}" for each in unusable)
        fail(
            f"These of harness_once_databases are not known to have their table:{problems}\n"
            "To create it: celery -A yourapp harness migrate\n"
            "If only their owner may, apply the output of: "
            "celery -A yourapp harness migrate --once-databases --sql"
        )


def _describe(revision: str | None) -> str:
    return f"is at {revision}" if revision else "has no tables"
