"""A Pub/Sub receiver reports whether it works, which Google's client does not."""

import threading
from contextlib import closing

import grpc
import pytest
from celery import Celery

from harness import Harness, PubSub
from harness.features.sources import pubsub
from harness.features.sources.receiver import Receiver
from tests.campaigns.sources.fake_pubsub import SUBSCRIPTION, FakePubSub
from tests.rigs.workers import until

pytestmark = pytest.mark.filterwarnings("ignore")


def test_receiver_fails_while_denied_or_cut_off_but_not_while_idle(database, monkeypatch):
    monkeypatch.setattr(pubsub, "PROBE_EVERY", 0.1)
    pulses, stop = [], threading.Event()
    app = Celery("shop", broker="memory://", set_as_current=False)
    with closing(FakePubSub()) as server, closing(Harness(app, database_url=database)) as harness:
        monkeypatch.setenv("PUBSUB_EMULATOR_HOST", server.address)

        @harness.job(name="book", shared=False)
        def book() -> None: ...

        harness.source("orders", PubSub(SUBSCRIPTION), job=book)
        source = harness.sources["orders"]
        receiver = Receiver(harness, source.origin.subscribe(harness, source), pulses.append)
        thread = threading.Thread(target=receiver.run, args=(stop,))
        server.refusal = grpc.StatusCode.PERMISSION_DENIED
        thread.start()
        try:
            until(lambda: len(pulses) > 1)
            assert not any(pulses)
            server.refusal = None
            until(lambda: pulses[-4:] == [True] * 4)
            server.close()
            until(lambda: pulses[-2:] == [False] * 2, 60)
        finally:
            stop.set()
            thread.join()
