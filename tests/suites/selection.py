"""Assign each test to exactly one suite."""

import tomllib
from collections.abc import Container, Iterable
from enum import StrEnum
from pathlib import Path
from typing import Any

import pytest

HERE = Path(__file__).parent
SHORT = frozenset(line for line in (HERE / "short.txt").read_text().splitlines() if line.startswith("tests/"))
EXHAUSTIVE = tomllib.loads((HERE / "exhaustive.toml").read_text())
#: Slow tests, and servers other than PostgreSQL and Redis.
MARKERS = ("rabbitmq", "browser", "pgbouncer", "prometheus", "slow")
#: A private server is there to be stopped, killed or restarted. The S3 server is slow to install.
FIXTURES = frozenset(("own_postgres", "own_redis", "own_broker", "s3"))
#: Parameters that name a pool other than prefork, or a broker other than Redis.
PARAMETERS = frozenset(("threads", "solo", "gevent", "harness://"))
#: The short suite runs this file on `harness://` too.
SPECIFICATION = "tests/test_specification.py"


class Suite(StrEnum):
    """`make test` runs the first, `.ci/run` the first two, and `make test-extended` the last two."""

    short = "short"
    extended = "extended"
    exhaustive = "exhaustive"


def choose_suite(item: pytest.Item, collected: Container[str]) -> Suite:
    """Return a test's suite. `collected` holds the IDs of all tests."""
    if _is_short(item):
        return Suite.short
    if item.nodeid.startswith(tuple(EXHAUSTIVE["rigs"])) or is_repeat(item.nodeid, collected):
        return Suite.exhaustive
    return Suite.extended


def get_file(test_id: str) -> str:
    return test_id.partition("::")[0]


def is_repeat(test_id: str, collected: Container[str], rules: Iterable[dict[str, Any]] = EXHAUSTIVE["repeats"]) -> bool:
    """Return whether a test is a listed variant of another test that exists."""
    file, _, name = test_id.partition("::")
    return any(
        variant in name and f"{file}::{name.replace(variant, repeat['of'])}" in collected
        for repeat in rules
        if test_id.startswith(tuple(repeat["tests"]))
        for variant in repeat["variants"]
    )


def _is_short(item: pytest.Item) -> bool:
    file = get_file(item.nodeid)
    if file not in SHORT and item.nodeid.partition("[")[0] not in SHORT:
        return False
    if item.get_closest_marker("unit"):
        return True
    return (
        not any(item.get_closest_marker(name) for name in MARKERS)
        and FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))
        and (file == SPECIFICATION or PARAMETERS.isdisjoint(_list_parameters(item)))
    )


def _list_parameters(item: pytest.Item) -> list[str]:
    values = item.callspec.params.values() if hasattr(item, "callspec") else ()
    parts = [part for value in values for part in (value if isinstance(value, tuple) else (value,))]
    return [part for part in parts if isinstance(part, str)]
