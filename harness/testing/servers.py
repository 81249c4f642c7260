"""Locate or start the PostgreSQL server and broker for a test session."""

import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path

from celery import Celery
from sqlalchemy.exc import DBAPIError

from harness.app import Harness
from harness.core.errors import ConfigError
from harness.db.database import with_driver
from harness.deprecated.names import with_old_arguments
from harness.dev.environment import get_harness, has_database, join_urls
from harness.dev.postgres import Postgres
from harness.dev.valkey import Valkey
from harness.schema.migrations import current_revision as revision_of
from harness.schema.revisions import SchemaStatus, get_schema_status
from harness.store.django_tests import TEMPORARY_SERVERS, is_testing, resolve_test_url


class Servers(ExitStack):
    """Start embedded servers on demand, and stop them when the context exits."""

    @with_old_arguments(harness="app")
    def database_url(self, app: str | Celery | Harness) -> str:
        """Return the URL of Django's test database, the configured database, or else an embedded one.

        Raises ConfigError if the configured database is unreachable or not migrated.
        """
        harness = get_harness(app)
        if not has_database(harness):
            url = with_driver(self._start(Postgres)).render_as_string(hide_password=False)
            TEMPORARY_SERVERS.add((with_driver(url).host, with_driver(url).port))
            harness.app.conf.update(harness_database_url=url)
            harness.migrate()
            return url
        settings = harness.settings
        if is_testing() and settings.sessions is None:
            test_url = resolve_test_url(harness.database.url, settings.django_alias or "default", settings.schema_name)
            if test_url is not harness.database.url:
                return test_url.render_as_string(hide_password=False)
        try:
            current = revision_of(harness.database, settings.schema_name)
        except DBAPIError as error:
            raise ConfigError(
                f"The test database is unavailable: {str(error.orig).strip().splitlines()[0]}. Start it, or remove "
                "HARNESS_DATABASE_URL and the configured URL to use an embedded server."
            ) from None
        if get_schema_status(current) in (SchemaStatus.MISSING, SchemaStatus.TOO_OLD, SchemaStatus.BEHIND):
            raise ConfigError(
                f"The test database has no schema {settings.schema_name!r}, or an outdated one. Migrate it: "
                "`celery -A yourapp harness migrate`, or harness.migrate() in your conftest.py."
            )
        return harness.database_url

    def broker_url(self, app: str | Celery | Harness) -> str:
        """Return the configured broker's URL, or start an embedded Valkey and return its URL."""
        conf = get_harness(app).app.conf
        if conf.broker_url:
            return join_urls(conf.broker_url)
        url = self._start(Valkey)
        conf.update(broker_url=url)
        return url

    def _start(self, kind: type[Postgres | Valkey]) -> str:
        folder = Path(tempfile.mkdtemp(prefix="harness-testing-"))
        self.callback(shutil.rmtree, folder)
        return self.enter_context(kind(folder / "server", fsync=False)).url


harness_of = get_harness  # deprecated alias
