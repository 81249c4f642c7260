from collections.abc import Iterator

import pytest

from tests.rigs.servers import Servers


@pytest.fixture(scope="module")
def sound_database(servers: Servers) -> Iterator[str]:
    """A migrated database that a module's tests share without modifying it."""
    url = servers.databases().make()
    yield url
    servers.databases().drop(url)
