"""The settings of `broker="harness://"`. The transport itself is `harness.transport`, which loads on first use."""

from typing import Any

from kombu.transport import TRANSPORT_ALIASES

from harness.core.errors import ConfigError

SCHEME = "harness"
#: The transport option by which a connection finds its app.
APP_OPTION = "harness_app"
#: The transport option that says which priorities are urgent, and its values.
ORDER_OPTION = "priority_order"
HIGHEST_FIRST = "highest_first"
LOWEST_FIRST = "lowest_first"
#: The default of the transport option `socket_timeout`, in seconds. It is the same as on Redis.
SEND_TIMEOUT = 10.0

TRANSPORT_ALIASES[SCHEME] = "harness.transport.connection:Transport"


def is_postgresql(conf: Any) -> bool:
    """Return whether workers lease their messages from the inbox."""
    return is_postgresql_url(conf.broker_read_url or conf.broker_url)


def is_postgresql_url(url: Any) -> bool:
    """Return whether a broker URL selects this transport."""
    return isinstance(url, str) and url.strip().lower().startswith(f"{SCHEME}://")


def get_priority_order(conf: Any) -> str | None:
    """Return the configured order, if any. Raises ConfigError for an unknown one."""
    order: str | None = (conf.broker_transport_options or {}).get(ORDER_OPTION)
    if order not in (None, HIGHEST_FIRST, LOWEST_FIRST):
        raise ConfigError(f"The transport option {ORDER_OPTION} is {order!r}. {_CHOOSE_ORDER}")
    return order


def get_send_timeout(conf: Any) -> float | None:
    """Return the seconds for which a sender waits for PostgreSQL, or None if there is no limit."""
    seconds = (conf.broker_transport_options or {}).get("socket_timeout", SEND_TIMEOUT)
    return float(seconds) if seconds and is_postgresql(conf) else None


def check_priority(conf: Any, task: str, priority: object) -> None:
    """Raise ConfigError if a priority is used without an order. RabbitMQ and Redis disagree, so no default is safe."""
    if priority and is_postgresql(conf) and get_priority_order(conf) is None:
        raise ConfigError(f"{task} has priority {priority!r}, but {SCHEME}:// has no priority order. {_CHOOSE_ORDER}")


def check_url(url: str) -> None:
    """Raise ConfigError if the URL names a server, which the transport would ignore."""
    if url.partition(":")[2].strip("/ "):
        raise ConfigError(
            f'Use the broker URL "{SCHEME}://" with nothing after it. The queues are in the harness\'s database, '
            "which harness_database_url, database= or sessions= selects."
        )


_CHOOSE_ORDER = (
    f'Set broker_transport_options = {{"{ORDER_OPTION}": "{HIGHEST_FIRST}"}} for the order of RabbitMQ, '
    f'or "{LOWEST_FIRST}" for that of Redis.'
)
