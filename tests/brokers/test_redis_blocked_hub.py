"""A gevent worker keeps its messages on Redis while a task blocks its hub."""

import pytest
from redis import Redis

from tests.features.tracking.shop import Shop
from tests.rigs.workers import until

pytestmark = pytest.mark.slow
OPTIONS = {"heartbeat_timeout": 3, "global_keyprefix": "shop:"}


def test_plain_tasks_run_once_although_a_query_blocks_the_hub(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path, app="tests.brokers.blocking_app") as shop, Redis.from_url(redis_url) as db:
        shop.client.conf.broker_transport_options = OPTIONS
        blocked = shop.start("gevent", concurrency=5, broker_transport_options=OPTIONS)
        [name] = until(lambda: db.zrange("shop:unacked_heartbeats", 0, -1))
        for _ in range(2):  # each time needs a new connection
            with shop.state.block_handlers():
                results = [shop.send(None, task=task) for task in ("late", "late", "early", "early", "early")]
                until(shop.state.running, 60)
                if len(shop.workers) == 1:
                    shop.queue = "other"
                    shop.start("solo", broker_transport_options=OPTIONS)  # it would restore the messages
                wait_past_the_timeout(db, name)
            for result in results:
                until(result.successful, 60)
        until(lambda: not db.exists("shop:unacked", "shop:jobs"), 60)
        assert len(shop.state.sql("SELECT FROM ledger")) == 10
        assert "Traceback" not in blocked.text()


def wait_past_the_timeout(db, name):
    """Wait until a name has been kept alive for two timeouts, or has been presumed dead."""
    end = db.time()[0] + 3 * OPTIONS["heartbeat_timeout"]
    until(lambda: (db.zscore("shop:unacked_heartbeats", name) or end) >= end, 60)
