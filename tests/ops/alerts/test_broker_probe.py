"""A broker that answers late, or at another of its addresses, is not reported as silent."""

import threading
from contextlib import closing

from celery import Celery
from kombu.transport import memory

from harness import Harness
from harness.ops.alerts.processes import is_broker_reachable
from tests.rigs.workers import until

DOWN = "redis://127.0.0.1:1"


def build(url):
    app = Celery("billing", broker=url, set_as_current=False)
    return closing(Harness(app, database_url="postgresql://nobody@127.0.0.1:1/none", sentry=False))


def test_broker_that_refuses_connections_is_unreachable():
    with build(DOWN) as harness:
        assert not is_broker_reachable(harness)


def test_last_of_several_addresses_is_enough():
    with build([f"{DOWN}/0", f"{DOWN}/1", "memory://"]) as harness:
        until(lambda: is_broker_reachable(harness), 30)


def test_late_answer_counts_at_the_next_pass(monkeypatch):
    first = threading.Event()
    later = threading.Event()
    answers = iter([first])
    connect = memory.Transport.establish_connection

    def connect_late(transport):
        next(answers, later).wait(60)
        return connect(transport)

    monkeypatch.setattr(memory.Transport, "establish_connection", connect_late)
    with build("memory://") as harness:
        assert not is_broker_reachable(harness)
        first.set()
        until(lambda: is_broker_reachable(harness), 30)
        later.set()
