"""Workers whose sidecars could not stand in for each other have different abilities."""

from contextlib import closing

from celery import Celery

from harness import Harness
from harness.store.monitoring.heartbeats import RECEIVER, RELAY
from harness.worker.sidecars.election import get_roles


def get_abilities(broker="redis://:secret@127.0.0.1/0", region="amqp://127.0.0.1/eu"):
    app = Celery("shop", broker=broker, set_as_current=False)
    with closing(Harness(app, database_url="postgresql:///unused")) as harness:

        @harness.job(name="take", shared=False)
        def take(order: int) -> None: ...

        harness.source("orders", queue="orders", url=region, job=take)
        return get_roles(harness)


def test_sources_of_one_name_at_different_brokers_each_need_a_receiver():
    usual, other = get_abilities(), get_abilities(region="amqp://127.0.0.1/us")
    assert (usual[RECEIVER] == other[RECEIVER], usual[RELAY] == other[RELAY]) == (False, True)


def test_each_broker_needs_a_relay_whatever_its_password():
    usual = get_abilities()[RELAY]
    assert get_abilities(broker="redis://:rotated@127.0.0.1/0")[RELAY] == usual
    assert get_abilities(broker="redis://:secret@127.0.0.1/1")[RELAY] != usual
