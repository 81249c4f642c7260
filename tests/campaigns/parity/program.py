"""The program that runs on both brokers. It has a harness only on `harness://`, and notes what it sees in a file."""

import json
import os
import time
from pathlib import Path

import kombu
from celery import Celery, signals
from celery.app.task import Context
from celery.exceptions import Reject
from celery.worker.request import Request
from kombu import Exchange, Queue
from kombu.common import Broadcast

from tests.campaigns.parity.names import list_attributes

ORDERS = Exchange("orders", "topic")


def create_app(broker: str, database: str, settings: dict) -> Celery:
    app = Celery("tests", broker=broker, set_as_current=False)
    app.conf.update(settings)
    default = app.conf.task_default_queue
    exchange = Exchange(app.conf.task_default_exchange or default, app.conf.task_default_exchange_type)
    app.conf.task_queues = [
        Queue(default, exchange, app.conf.task_default_routing_key or default),
        Queue("created", ORDERS, "order.created"),
        Queue("shipped", ORDERS, "order.shipped.*"),
        Queue("idle", Exchange("idle"), "idle"),
        Queue("spare", Exchange("spare"), "spare"),
        Broadcast("everyone"),
    ]
    if broker == "harness://":
        from harness import Harness

        app.harness = Harness(app, database_url=database, watch="off", relay_poll=0.25)
    return app


def note(task_id, kind, value) -> None:
    with open(os.environ["NOTES"], "a") as notes:
        notes.write(json.dumps([task_id, kind, value], default=repr, skipkeys=True) + "\n")


def define_tasks(app: Celery) -> None:
    @app.task(name="look", bind=True)
    def look(task, *args, retries=0, gate=None, **kwargs):
        note(task.request.id, "run", {name: getattr(task.request, name) for name in list_attributes(Context)})
        while gate and not Path(gate).exists():
            time.sleep(0.05)
        if task.request.retries < retries:
            raise task.retry(countdown=0, declare=[ORDERS])  # on Redis, an undeclared exchange counts as direct
        return len(args)

    @app.task(name="fail")
    def fail():
        raise ValueError("as asked")

    @app.task(name="requeue", bind=True, acks_late=True)
    def requeue(task):
        note(task.request.id, "run", bool(task.request.delivery_info["redelivered"]))
        if not task.request.delivery_info["redelivered"]:
            raise Reject(requeue=True)

    @app.task(name="die_once", bind=True)
    def die_once(task, marker):
        note(task.request.id, "run", Path(marker).exists())
        if not Path(marker).exists():
            Path(marker).touch()
            os._exit(1)

    @app.task(name="measure", bind=True)
    def measure(task, queue):
        try:
            with kombu.Connection(os.environ["BROKER_URL"]) as connection:
                note(task.request.id, "run", connection.default_channel.queue_declare(queue, passive=True)[1])
        except Exception as error:
            note(task.request.id, "run", repr(error))

    @signals.task_received.connect(weak=False)
    def received(request, **_):
        note(request.id, "received", {name: getattr(request, name, None) for name in list_attributes(Request)})

    @signals.task_revoked.connect(weak=False)
    def revoked(request, expired, terminated, **_):
        note(request.id, "revoked", {"expired": expired, "terminated": terminated})
