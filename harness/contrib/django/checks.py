"""System checks. `manage.py harness check` also examines the broker and the workers."""

from collections.abc import Iterator, Sequence
from typing import Any

from django.apps import apps
from django.core import checks
from django.db import connections, router

from harness.app import Harness
from harness.contrib.django.project import get_alias, get_harness
from harness.core.errors import HarnessError
from harness.schema.revisions import SchemaStatus, get_schema_status
lazy from harness.schema.migrations import current_revision


def check_configuration(**kwargs: Any) -> list[Any]:
    """Check the settings without connecting to any server."""
    try:
        return list(_check_database(get_harness()))
    except HarnessError as error:
        return [checks.Error(str(error), id="harness.E001")]


def _check_database(harness: Harness) -> Iterator[Any]:
    if harness.disabled_reason:
        return
    alias = get_alias(harness)
    if harness.settings.database is None:
        yield checks.Warning(
            "Jobs do not run on Django's connection, so their ORM writes can be repeated.",
            hint='Use Harness(app, database="django").',
            id="harness.W001",
        )
    elif alias not in connections:
        yield checks.Error(f"The harness's database {alias!r} is not in DATABASES.", id="harness.E002")
    elif connections[alias].vendor != "postgresql":
        # Not an error: a project may run the tests that need no jobs on SQLite.
        yield checks.Warning(f"Jobs cannot run, because the {alias!r} database is not PostgreSQL.", id="harness.W004")
    elif elsewhere := sorted(model._meta.label for model in apps.get_models() if _is_routed_away(model, alias)):
        yield checks.Warning(
            f"Jobs commit on the {alias!r} database, but these models are written elsewhere: {', '.join(elsewhere)}.",
            hint="Writes to them are not part of a job's transaction. Silence this check if no job makes any, or if "
            "once() guards them: see harness_once_databases.",
            id="harness.W002",
        )


def _is_routed_away(model: Any, alias: str) -> bool:
    try:
        return bool(model._meta.app_label != "harness" and router.db_for_write(model) != alias)
    except Exception:  # tenant routers may only work during a request
        return False


def check_tables(databases: Sequence[str] | None = None, **kwargs: Any) -> list[Any]:
    """Check that the tables are up to date. Run by `manage.py check --deploy --database ALIAS`."""
    try:
        harness = get_harness()
        alias = get_alias(harness)
    except HarnessError:
        return []  # reported as harness.E001
    if alias not in (databases or ()) or harness.disabled_reason:
        return []
    revision = current_revision(harness.database, harness.settings.schema_name)
    if get_schema_status(revision) in (SchemaStatus.UP_TO_DATE, SchemaStatus.AHEAD):
        return []
    state = f"at the outdated revision {revision}" if revision else "missing"
    hint = f"Run manage.py migrate --database {alias}."
    return [checks.Warning(f"The harness's tables are {state}.", hint=hint, id="harness.W003")]
