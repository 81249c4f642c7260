"""Decide which tests `make test` leaves to `make test-all`. A new test is placed by what it uses."""

import pytest

#: Servers other than PostgreSQL and Redis.
MARKERS = ("rabbitmq", "browser", "pgbouncer", "prometheus", "slow")
#: A private server is there to be stopped, killed or restarted.
FIXTURES = frozenset(("own_postgres", "own_redis", "own_broker"))
#: Parameters that name a pool other than prefork, or a broker other than Redis.
PARAMETERS = frozenset(("threads", "solo", "gevent", "harness://"))
#: Comparisons with earlier releases and plain Celery, whole deployments, and samples of the campaigns and benchmarks.
FOLDERS = (
    "tests/compat/",
    "tests/campaigns/",
    "tests/project/benchmarks/",
    "tests/project/deploy/",
    "tests/project/examples/",
)
#: The tests of `harness://`, which is another broker, and those of them that `make test` keeps.
TRANSPORT = "tests/transport/"
TRANSPORT_BASICS = ("tests/transport/test_tasks.py", "tests/transport/test_groups.py")


def is_extended(item: pytest.Item) -> bool:
    """Return whether a test needs another broker or pool, a browser or an earlier release, or is slow."""
    if item.get_closest_marker("unit"):
        return item.nodeid.startswith("tests/campaigns/")
    return (
        any(item.get_closest_marker(name) for name in MARKERS)
        or not FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))
        or not PARAMETERS.isdisjoint(_list_parameters(item))
        or item.nodeid.startswith(FOLDERS)
        or (item.nodeid.startswith(TRANSPORT) and not item.nodeid.startswith(TRANSPORT_BASICS))
    )


def _list_parameters(item: pytest.Item) -> list[str]:
    values = item.callspec.params.values() if hasattr(item, "callspec") else ()
    parts = [part for value in values for part in (value if isinstance(value, tuple) else (value,))]
    return [part for part in parts if isinstance(part, str)]
