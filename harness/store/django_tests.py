"""Keep the harness's own connections away from the real database while Django's tests run.

Django redirects only its own connections to the test database. `isolate` makes an engine follow them, whether or not
`harness.contrib.django` is installed.
"""

import re
import sys
from typing import Any

from sqlalchemy import URL, event
from sqlalchemy.exc import DisconnectionError

from harness.core.errors import ConfigError
from harness.db.database import Database
lazy from harness.schema.migrations import upgrade

#: Host and port of the temporary servers that the pytest plugin has started.
TEMPORARY_SERVERS: set[tuple[str | None, int | None]] = set()
_TEST_NAME = re.compile(r"^test(_|$)|_test$")
_ADDRESS = ("dbname", "database", "host", "hostaddr", "port", "user", "password", "service", "sslmode")
_migrated: set[tuple[URL, str]] = set()


def is_testing() -> bool:
    """Return whether Django's test runner or pytest-django has set up the test environment."""
    utils = sys.modules.get("django.test.utils")
    return utils is not None and hasattr(getattr(utils, "_TestState", None), "saved_data")


def is_test_database(connection: Any) -> bool:
    """Return whether a Django connection points to its PostgreSQL test database, or to a parallel worker's clone."""
    settings = connection.settings_dict
    name = str(settings["NAME"])
    custom = settings["TEST"]["NAME"]
    return connection.vendor == "postgresql" and (_is_for(settings, custom) if custom else name.startswith("test_"))


def isolate(database: Database, alias: str, schema: str) -> None:
    """Connect `database` to the test database during Django's tests. It has no effect at other times."""
    engine = database.engine

    @event.listens_for(engine, "do_connect")
    def redirect(dialect: Any, record: Any, args: Any, params: dict[str, Any]) -> Any:
        record.info["django_test"] = is_testing()
        if not is_testing() or (url := resolve_test_url(engine.url, alias, schema)) is engine.url:
            return None
        kept = {name: value for name, value in params.items() if name not in _ADDRESS}
        return dialect.connect(*args, **kept | dialect.create_connect_args(url)[1])

    database.listen_to_pools("checkout", _reject_earlier_connection)
    database.listen_to_pools("checkin", _close)


def _reject_earlier_connection(raw: Any, record: Any, proxy: Any) -> None:
    if is_testing() and record.info.get("django_test") is False:
        raise DisconnectionError("The connection was opened before the tests started.")


def _close(raw: Any, record: Any) -> None:
    if raw is not None and record.info.get("django_test"):
        record.invalidate()  # an idle connection would keep Django from cloning or dropping the database


def resolve_test_url(url: URL, alias: str, schema: str) -> URL:
    """Return the URL that tests use instead of `url`, and create the tables there.

    Raises ConfigError if there is no test database.
    """
    from django.db import connections

    name = url.database or ""
    candidates = [connections[alias], *connections.all()]
    same = next((each for each in candidates if _is_for(each.settings_dict, name)), None)
    if same is None and (_TEST_NAME.search(name) or (url.host, url.port) in TEMPORARY_SERVERS):
        return url
    connection = same or connections[alias]
    if not is_test_database(connection):
        raise ConfigError(
            f"A test tried to use the database {name!r}, and Django has no PostgreSQL test database to use instead. "
            "Use django.test.TestCase or pytest.mark.django_db. An app without database= can instead set "
            "HARNESS_DATABASE_URL to a separate database named test_* or *_test."
        )
    params = {key: str(value) for key, value in connection.get_connection_params().items() if key in _ADDRESS}
    user = params.pop("user", None)
    password = params.pop("password", None)
    database = params.pop("dbname")
    test_url = URL.create(url.drivername, user, password, database=database, query=params)
    if role := connection.settings_dict["OPTIONS"].get("assume_role"):
        test_url = test_url.update_query_dict({"options": f"-c role={role}"})
    if (test_url, schema) not in _migrated:
        upgrade(test_url.render_as_string(hide_password=False), schema)
        _migrated.add((test_url, schema))
    return test_url


def _is_for(settings: dict[str, Any], name: str) -> bool:
    """Return whether Django's database is `name`, its test database, or a clone of either."""
    return re.fullmatch(rf"(test_)?{re.escape(name)}(_(gw)?\d+)?", str(settings["NAME"])) is not None
