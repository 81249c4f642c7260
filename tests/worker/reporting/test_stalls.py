"""A worker that still reports says so when it has stopped consuming, and when it has resumed."""

import pytest

from tests.rigs.workers import ForkedWorker, client, until

pytestmark = pytest.mark.slow


class StallingWorker(ForkedWorker):
    app = "tests.worker.reporting.stalling_app"


@pytest.fixture
def wait_for_report(state):
    def wait_for_report(*, is_stalled):
        query = "SELECT status ? 'is_stalled' FROM core.workers WHERE service = 'tests'"
        until(lambda: state.sql(query) == [(is_stalled,)], 120, f"a report with is_stalled={is_stalled}")

    return wait_for_report


@pytest.fixture
def start(database, tmp_path, request, wait_for_report):
    def start(broker, pool):
        worker = StallingWorker(broker, database, tmp_path / "log", concurrency=1, options=["-P", pool])
        request.addfinalizer(worker.end)
        worker.start()
        wait_for_report(is_stalled=False)

    return start


def test_worker_reports_a_blocked_event_loop(start, wait_for_report, broker_url, tmp_path):
    start(broker_url, "prefork")
    with client(broker_url) as sender:
        # On Redis, a worker subscribes to broadcasts only after it has said that it is ready.
        until(lambda: sender.control.ping(limit=1), 120, "an answer to a ping")
        sender.control.broadcast("block", {"until_exists": str(tmp_path / "freed")})
    wait_for_report(is_stalled=True)
    (tmp_path / "freed").touch()
    wait_for_report(is_stalled=False)


@pytest.mark.redis
def test_gevent_worker_reports_a_lost_broker(start, wait_for_report, servers, request):
    redis = servers.own_redis()
    request.addfinalizer(lambda: servers.discard(redis))
    start(redis.url, "gevent")
    redis.stop()
    wait_for_report(is_stalled=True)
    redis.start()
    wait_for_report(is_stalled=False)


def test_worker_without_a_broker_reports_a_failing_feed(start, wait_for_report, state):
    start("harness://", "prefork")
    state.sql("ALTER TABLE core.feeds ADD CONSTRAINT broken CHECK (false) NOT VALID")
    wait_for_report(is_stalled=True)
    state.sql("ALTER TABLE core.feeds DROP CONSTRAINT broken")
    wait_for_report(is_stalled=False)
