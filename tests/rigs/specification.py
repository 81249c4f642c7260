"""Fixtures that run the application of `tests/test_specification.py` on each of the three brokers."""

import pytest

from harness import Harness
from tests.rigs.workers import ForkedWorker, client


class Shop(ForkedWorker):
    app = "tests.rigs.apps.specification"


@pytest.fixture(
    params=[
        pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
        pytest.param("redis", marks=pytest.mark.redis),
        "harness://",
    ]
)
def broker_url(request, servers):
    return request.param if "://" in request.param else request.getfixturevalue(f"{request.param}_url")


@pytest.fixture
def worker(request, broker_url, database, state, tmp_path):
    """Its parameter, if any, is a setup of `apps/keywords.py`."""
    shop = Shop(broker_url, database, tmp_path / "worker.log")
    if setup := getattr(request, "param", None):
        shop.environment |= {"TEST_SETUP": setup, "DATABASE_URL": shop.environment.pop("HARNESS_DATABASE_URL")}
    yield shop.start()
    shop.end()


@pytest.fixture
def sender(broker_url, database):
    """A producer that knows none of the jobs. It has a harness only if the broker requires one."""
    with client(broker_url) as app:
        harness = Harness(app, service="shop", database_url=database) if broker_url == "harness://" else None
        yield app
        if harness:
            harness.close()
