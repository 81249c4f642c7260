"""The first scrape may be the first use of the app, as in a web process."""

import threading
from contextlib import closing

from celery import Celery

from harness import Harness
from harness.ops.metrics.collector import ServiceMetrics


def test_app_is_finalized_before_the_threads_of_a_scrape_can_deadlock_on_it(place):
    app = Celery("billing", broker="memory://", set_as_current=False)
    threads = []
    app.on_after_finalize.connect(lambda **_: threads.append(threading.current_thread()), weak=False)
    with closing(Harness(app, database_url=place.url, sentry=False)) as harness:
        assert not app.finalized
        ServiceMetrics(harness).collect()
    assert threads == [threading.current_thread()]
