"""The settings of `broker="harness://"`. The transport itself is `harness.transport`, which loads on first use."""

from contextvars import ContextVar
from typing import Any

from kombu.transport import TRANSPORT_ALIASES

from harness.core.errors import ConfigError, UsageError

SCHEME = "harness"
#: The transport option by which a connection finds its app.
APP_OPTION = "harness_app"
#: The transport option that says which priorities are urgent, and its values.
ORDER_OPTION = "priority_order"
HIGHEST_FIRST = "highest_first"
LOWEST_FIRST = "lowest_first"
#: The default of the transport option `socket_timeout`, in seconds. It is the same as on Redis.
SEND_TIMEOUT = 10.0
#: The transport option that limits a message's body, its default and its highest value, in bytes. PostgreSQL's
#: drivers send a body as text of twice its size, and a statement holds 1 GiB.
SIZE_OPTION = "max_message_size"
MAX_SIZE = 128 * 2**20
HIGHEST_MAX_SIZE = 500 * 2**20
#: The `GroupBatch` of the group that is being sent. It is here so that senders to a broker need not import that.
GROUP_BATCH: ContextVar[Any] = ContextVar("harness_group_batch", default=None)

TRANSPORT_ALIASES[SCHEME] = "harness.transport.connection:Transport"


def is_postgresql(conf: Any) -> bool:
    """Return whether workers lease their messages from the inbox."""
    return is_postgresql_url(conf.broker_read_url or conf.broker_url, conf.broker_transport)


def is_postgresql_url(url: Any, transport: Any = None) -> bool:
    """Return whether a broker URL, the first of several, or the setting `broker_transport` selects this transport."""
    if transport in (SCHEME, TRANSPORT_ALIASES[SCHEME]):
        return True
    return any(each.lower().startswith(f"{SCHEME}://") for each in list_urls(url)[:1])


def list_urls(url: Any) -> list[str]:
    """Return the failover URLs in a broker setting, which is a list or a string."""
    urls = url.split(";") if isinstance(url, str) else url if isinstance(url, list | tuple) else ()
    return [str(each).strip() for each in urls if each]


def get_max_size(conf: Any) -> int:
    """Return the bytes that a message's body may have. Raises ConfigError for an invalid limit."""
    size = (conf.broker_transport_options or {}).get(SIZE_OPTION, MAX_SIZE)
    if type(size) is not int or not 0 < size <= HIGHEST_MAX_SIZE:
        raise ConfigError(f"The transport option {SIZE_OPTION} is {size!r}. Use 1 to {HIGHEST_MAX_SIZE} bytes.")
    return size


def check_size(conf: Any, task: str | None, size: int) -> None:
    """Raise UsageError if this transport does not accept a body of `size` bytes."""
    if is_postgresql(conf) and size > (limit := get_max_size(conf)):
        raise UsageError(
            f"{task or 'A message'} was not sent: it has {size} bytes, and {SCHEME}:// accepts {limit}. Send a "
            f"reference to the data instead, or raise the transport option {SIZE_OPTION}."
        )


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


def check_url(url: str | None) -> None:
    """Raise ConfigError if the URL names a server, which the transport would ignore."""
    if (url or "").partition(":")[2].strip("/ "):
        raise ConfigError(
            f'Use the broker URL "{SCHEME}://" with nothing after it. The queues are in the harness\'s database, '
            "which harness_database_url, database= or sessions= selects."
        )


_CHOOSE_ORDER = (
    f'Set broker_transport_options = {{"{ORDER_OPTION}": "{HIGHEST_FIRST}"}} for the order of RabbitMQ, '
    f'or "{LOWEST_FIRST}" for that of Redis.'
)
