"""Open the harness's own connections with the settings of a Django database alias."""

from functools import partial
from typing import Any

from django.db import connections
from sqlalchemy import URL, Engine, event
from sqlalchemy.exc import DisconnectionError

from harness.core.errors import ConfigError, NoDatabase
from harness.db.database import Database
from harness.db.dbapi.drivers import DRIVER_ARGUMENTS


def create_database(alias: str, pool_size: int) -> Database:
    """Return a pool that follows the alias's settings, including the switch to a test database."""
    if alias not in connections:
        is_misspelt = any(connections[name].vendor == "postgresql" for name in connections)
        kind = ConfigError if is_misspelt else NoDatabase
        raise kind(f"database='django:{alias}' must name one of DATABASES: {', '.join(connections)}.")
    wrapper = connections[alias]
    if wrapper.vendor != "postgresql":
        raise NoDatabase(f"DATABASES[{alias!r}] must use PostgreSQL, got {wrapper.vendor}.")
    settings = wrapper.settings_dict
    port = int(settings["PORT"]) if str(settings["PORT"]).isdigit() else None
    user, password, host, name = (settings[key] or None for key in ("USER", "PASSWORD", "HOST", "NAME"))
    url = URL.create(f"postgresql+{wrapper.Database.__name__}", user, password, host, port, name)
    return Database(url, pool_size=pool_size, configure=partial(_follow, alias))


def _follow(alias: str, engine: Engine) -> None:
    @event.listens_for(engine, "do_connect")
    def use_current_settings(dialect: Any, record: Any, args: list[Any], parameters: dict[str, Any]) -> None:
        current = connections[alias].get_connection_params()
        parameters.update({name: value for name, value in current.items() if name not in DRIVER_ARGUMENTS})

    @event.listens_for(engine, "connect")
    def set_up(raw: Any, record: Any) -> None:
        settings = connections[alias].settings_dict
        record.info["django_name"] = settings["NAME"]
        if role := settings["OPTIONS"].get("assume_role"):
            raw.cursor().execute("SET ROLE %s", [role])

    @event.listens_for(engine, "checkout")
    def reconnect_if_changed(raw: Any, record: Any, proxy: Any) -> None:
        if record.info["django_name"] != connections[alias].settings_dict["NAME"]:
            raise DisconnectionError
