"""A Redis broker that evicts queues raises an alert."""

from contextlib import closing

from celery import Celery
from redis import Redis

from harness import Harness
from harness.ops.alerts.alerter import evaluate
from tests.rigs.dead_letters import SERVICE
from tests.rigs.workers import until


def test_alert_opens_with_an_eviction_and_closes_with_the_policy(place, own_redis):
    app = Celery(SERVICE, broker=own_redis.url, set_as_current=False)

    def list_titles():
        evaluate(harness)
        return [row.title for row in place.run("SELECT title FROM core.alerts WHERE closed_at IS NULL")]

    with app, closing(Harness(app, database_url=place.url)) as harness, Redis.from_url(own_redis.url) as client:
        client.config_set("maxmemory-policy", "allkeys-lru")
        client.config_set("maxmemory", client.info()["used_memory"] + 2_000_000)
        app.send_task("pay", [7])
        assert list_titles() == []
        for number in range(50):
            client.set(f"cache:{number}", b"x" * 100_000)
        [title] = until(list_titles, 30)
        assert "the broker has evicted" in title
        client.config_set("maxmemory-policy", "noeviction")
        until(lambda: not list_titles(), 30)
