"""Search the history from the command line."""

import json
import re
from collections.abc import Iterator

import pytest

from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import Place


@pytest.fixture
def shell(place: Place, request: pytest.FixtureRequest) -> Iterator[Shell]:
    driver = getattr(request, "param", "psycopg2")
    made = Shell(re.sub("^[^:]*", f"postgresql+{driver}", place.url), history=True, history_max_bytes=1_000_000)
    yield made
    made.close()


def find(shell: Shell, *words: object) -> list[str]:
    """Return the job IDs that `harness runs` lists."""
    result = shell("runs", "--limit", 100_000, "--json", *words, code=None)
    return [each["job_id"] for each in json.loads(result.stdout)]
