"""`harness_queue_messages` covers every queue that the app routes to or a worker has consumed."""

from contextlib import closing

import pytest
from celery import Celery

from harness import Harness
from harness.ops.alerts.alerter import evaluate
from tests.ops.alerts.activity import report
from tests.ops.metrics.scraping import scrape
from tests.rigs.dead_letters import SERVICE


def resize() -> None: ...


@pytest.mark.parametrize(
    "broker",
    [pytest.param("redis", marks=pytest.mark.redis), pytest.param("rabbitmq", marks=pytest.mark.rabbitmq), "harness"],
)
def test_depth_is_reported_with_no_worker_running(place, request, broker):
    url = "harness://" if broker == "harness" else request.getfixturevalue(f"{broker}_url")
    app = Celery(SERVICE, broker=url, set_as_current=False)
    app.conf.task_routes = [
        {"mail.*": {"queue": "mail"}},
        lambda name, *_, **__: {"queue": "images"} if name == "resize" else None,
    ]
    with app, closing(Harness(app, database_url=place.url, sentry=False, track=["*"])) as harness:
        task = app.task(name="resize", shared=False)(resize)
        report(place, queues={"reports": None})
        evaluate(harness)
        place.run("DELETE FROM core.workers")  # as pruning does after a day
        for queue in (None, None, "reports"):
            task.apply_async(**{"queue": queue} if queue else {})
        depths = {each.labels["queue"]: each.value for each in scrape(harness)["harness_queue_messages"]}
    assert depths == {"celery": 0, "images": 2, "mail": 0, "reports": 1}
