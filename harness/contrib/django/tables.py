"""Create the harness's tables with `manage.py migrate`, and empty them between tests."""

import sys
from typing import Any

from django.core.management import CommandError
from django.db import connections

from harness.contrib.django.project import get_alias, get_harness
from harness.core.errors import HarnessError
from harness.schema.revisions import newest_revision


def migrate_tables(using: str, verbosity: int = 1, stdout: Any = None, **kwargs: Any) -> None:
    """Apply the Alembic revisions before Django's migrations, so that data migrations can enqueue jobs."""
    if connections[using].vendor != "postgresql":
        return
    try:
        harness = get_harness()
        if using != get_alias(harness):
            return
        harness.migrate()
    except HarnessError as error:
        raise CommandError(f"Cannot migrate the harness's tables: {error}") from error
    if verbosity:
        (stdout or sys.stdout).write(f"Harness tables: applied all revisions up to {newest_revision()}.\n")


def flush_test_tables(using: str, **kwargs: Any) -> None:
    """Forget all jobs when a `TransactionTestCase` flushes the test database. The audit log is append-only."""
    from harness.schema.tables import tables_of
    from harness.store.django_tests import is_test_database, is_testing

    connection = connections[using]
    if "plan" in kwargs or not (is_testing() and is_test_database(connection)):  # only `migrate` passes a plan
        return
    harness = get_harness()
    if using == get_alias(harness):
        tables = tables_of(harness.settings.schema_name).metadata.sorted_tables
        with connection.cursor() as cursor:
            cursor.execute(f"TRUNCATE {', '.join(t.fullname for t in tables if not t.name.startswith('audit_'))}")
