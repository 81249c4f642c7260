"""Create the harness's tables with `manage.py migrate`, and empty them between tests."""

import sys
from contextlib import ExitStack, suppress
from typing import Any

from django.core.management import CommandError
from django.db import connections
lazy from sqlalchemy.exc import DBAPIError

from harness.app import Harness
from harness.contrib.django.project import get_alias, get_harness
from harness.core.errors import HarnessError
from harness.core.quoting import quote
from harness.core.text import with_app
from harness.schema.revisions import SchemaStatus, get_schema_status, newest_revision
lazy from harness.db.database import Database
lazy from harness.db.other_databases import get_django_alias
lazy from harness.features.once.api import get_once_databases
lazy from harness.features.once.table import create_tables
lazy from harness.schema.migrations import current_revision, upgrade
lazy from harness.schema.tables import tables_of
lazy from harness.store.django_tests import is_test_database, is_testing
lazy from harness.transaction.django.database import create_database


def migrate_tables(using: str, verbosity: int = 1, stdout: Any = None, **kwargs: Any) -> None:
    """Apply the Alembic revisions before Django's migrations, so that data migrations can enqueue jobs."""
    if connections[using].vendor != "postgresql":
        return
    report: str | None
    try:
        harness = get_harness()
        if harness.disabled_reason:
            report = f"not migrated. {harness.disabled_reason}"
        elif using == get_alias(harness):
            upgrade(harness.database, harness.settings.schema_name)  # Django migrates one database at a time
            report = f"applied all revisions up to {newest_revision()}."
        elif _holds_only_fences(harness, using):
            create_tables(get_once_databases(harness), only=using)
            report = "the table of once() is up to date."
        else:
            report = _migrate_through(harness, using)
    except HarnessError as error:
        raise CommandError(f"Cannot migrate the harness's tables: {error}") from error
    if verbosity and report:
        (stdout or sys.stdout).write(f"Harness tables: {report}\n")


def _is_once_database(harness: Harness, using: str) -> bool:
    return using in map(get_django_alias, get_once_databases(harness).list_references())


def _holds_only_fences(harness: Harness, using: str) -> bool:
    """Return whether the alias is in `once_databases`, and does not lead to the harness's own database."""
    if is_testing() or not harness.settings.once_databases:  # in tests, each migrated alias has its own database
        return _is_once_database(harness, using)
    with ExitStack() as cleanup:
        database = create_database(using, pool_size=1)
        cleanup.callback(database.dispose)
        # In this order, because the setting's function may need tables that this migration creates.
        return not _is_same_database(database, harness.database) and _is_once_database(harness, using)


def _migrate_through(harness: Harness, using: str) -> str | None:
    """Migrate with another alias of the harness's database, such as that of its owner. Return what to report."""
    alias = get_alias(harness)
    schema = harness.settings.schema_name
    if is_testing() or alias not in connections or connections[alias].vendor != "postgresql":
        return None
    with suppress(DBAPIError, HarnessError):  # the application's role may be created by a migration
        revision = current_revision(harness.database, schema)
        if get_schema_status(revision) in (SchemaStatus.UP_TO_DATE, SchemaStatus.AHEAD):
            return None
    with ExitStack() as cleanup:
        database = create_database(using, pool_size=1)
        cleanup.callback(database.dispose)
        if not _is_same_database(database, harness.database):
            return f"skipped, as {using!r} is not known to be their database. Run manage.py migrate --database {alias}."
        upgrade(database, schema)
    report = f"applied all revisions up to {newest_revision()}."
    role = harness.database.url.username
    if role and role != database.url.username:
        report += with_app(
            f" For the privileges that {role} needs: celery -A yourapp harness migrate --grants {quote(role)}"
        )
    return report


def _is_same_database(one: Database, other: Database) -> bool:
    """Compare the addresses and, since a server can have several, ask the servers. A replica is another database."""
    addresses = {(each.url.host, each.url.port or 5432, each.url.database) for each in (one, other)}
    if len(addresses) == 1 and one.url.database:
        return True
    query = "SELECT pg_postmaster_start_time(), current_database()"
    try:
        with one.engine.connect() as first, other.engine.connect() as second:
            return first.exec_driver_sql(query).one() == second.exec_driver_sql(query).one()
    except DBAPIError:
        return False


def flush_test_tables(using: str, **kwargs: Any) -> None:
    """Forget all jobs when a `TransactionTestCase` flushes the test database. The audit log is append-only."""
    connection = connections[using]
    if "plan" in kwargs or not (is_testing() and is_test_database(connection)):  # only `migrate` passes a plan
        return
    harness = get_harness()
    if harness.disabled_reason:
        return
    if using == get_alias(harness):
        tables = tables_of(harness.settings.schema_name).metadata.sorted_tables
    elif _is_once_database(harness, using):
        tables = [tables_of(harness.settings.schema_name).once_fences]
    else:
        return
    with connection.cursor() as cursor:
        cursor.execute(f"TRUNCATE {', '.join(t.fullname for t in tables if not t.name.startswith('audit_'))}")
