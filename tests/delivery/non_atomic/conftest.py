import pytest

from tests.delivery.non_atomic.site import open_site


@pytest.fixture(scope="module", params=["sqlalchemy", "django"])
def site(request, servers, tmp_path_factory):
    """One prefork worker for each ORM, shared by a file's tests."""
    database, broker = servers.databases().make(), servers.redis_url()
    log = tmp_path_factory.mktemp(request.param) / "log"
    with open_site(broker, database, log, adapter=request.param, lock_url=broker) as started:
        yield started
    servers.databases().drop(database)
