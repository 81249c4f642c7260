from pathlib import Path

import pytest

from tests.compat.app import recorded, shop
from tests.rigs.servers import run_sql


@pytest.fixture
def restore(create_tables, empty_database, redis_url):
    """Return a function that loads a release's recorded data at a schema revision, and returns the harness."""
    harness = shop.build(empty_database, redis_url)

    def load(release, revision):
        create_tables(revision)
        run_sql(empty_database, shop.TABLES)
        recorded.load(Path(__file__).with_name("releases") / release, empty_database, redis_url)
        return harness

    yield load
    harness.close()
    harness.app.close()
