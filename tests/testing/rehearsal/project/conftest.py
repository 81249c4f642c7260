import pytest

from harness.testing import Worker


@pytest.fixture(scope="module")
def worker(harness_app, harness_database_url, harness_broker_url, tmp_path_factory):
    """One worker for all checks of a file, as in a project without pytest. Its first rehearsal starts it."""
    urls = {"broker_url": harness_broker_url, "database_url": harness_database_url}
    worker = Worker(harness_app, tmp_path_factory.mktemp("worker"), service="shop", **urls)
    yield worker
    worker.stop()
