"""An application on `harness://` with every kind of task, which runs unchanged on 0.4.0 and later.

Like `leased_shop`, it holds tasks at gates, and is a web process of the release on the path when run as a script.
"""

import json
import os
import sys
from datetime import UTC, datetime
from decimal import Decimal

from celery import Celery, chord
from kombu import Exchange, Queue
from leased_shop import WRITE, Gates
from leased_shop import Client as LeasedClient
from shop import HOURLY
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness, Job

QUEUES = ("shop", "old", "new", "later")
HEADERS = {"price": Decimal("1.50"), "ordered_at": datetime(2026, 1, 2, tzinfo=UTC)}


def build(database_url, folder, lease):
    app = Celery("shop", broker="harness://", backend=f"db+{database_url}", set_as_current=False)
    orders = Exchange("orders", "topic")
    app.conf.task_queues = [Queue(name, orders, f"order.{name}") for name in QUEUES]
    app.conf.task_default_queue = "shop"
    settings = {"run_lease": lease, "track_timeout": lease, "elected": 1, "sentry": False}
    harness = Harness(app, database_url=database_url, track=["tracked*"], **settings)
    gates = Gates(folder)

    def work(task, retry_in=None, needs_fix=False):
        """Return 1, for a chord to count. With `retry_in`, retry once in that queue first."""
        request = task.request
        gates.pass_through(request.id)
        assert request.eta is None or datetime.fromisoformat(request.eta) <= datetime.now(UTC)
        assert {name: request.headers[name] for name in HEADERS} == HEADERS
        if retry_in and not request.retries:
            raise task.retry(countdown=1, queue=retry_in)
        with harness.database.begin() as session:
            if needs_fix and not session.scalar(text("SELECT count(*) FROM fixed")):
                raise ValueError("not fixed yet")
            session.execute(WRITE, {"id": request.id})
        return 1

    for name in ("plain", "tracked"):
        app.task(name=name, shared=False, bind=True)(work)
        app.task(name=f"{name}_late", shared=False, bind=True, acks_late=True)(work)
    harness.job(name="job_in_steps", shared=False, bind=True, atomic=False)(work)

    @harness.job(name="job", shared=False, policy=HOURLY)
    def job(session: Session, job: Job, fails_once: bool = False):
        gates.pass_through(job.id)
        session.execute(WRITE, {"id": job.id})
        if fails_once and job.attempt == 1:
            raise TimeoutError("the first attempt")
        return 1

    @app.task(name="total", shared=False, bind=True)
    def total(task, numbers):
        with harness.database.begin() as session:
            session.execute(WRITE, {"id": f"{task.request.id} of {sum(numbers)}"})

    return harness


class Client(LeasedClient):
    """The sends and remote control commands of a web process."""

    def _sign(self, task, task_id, queue, arguments=None, options=None):
        options = {"task_id": task_id, "queue": queue, "headers": dict(HEADERS), **(options or {})}
        return self.harness.app.tasks[task].signature(kwargs=arguments, options=options)

    def send(self, task, task_id, queue, arguments=None, options=None):
        self._sign(task, task_id, queue, arguments, options).apply_async()

    def send_in_transaction(self, task, task_id, queue):
        with self.harness.database.begin() as session, self.harness.sending(session):
            self.send(task, task_id, queue)

    def send_by_topic(self, task, task_id, queue):
        self.send(task, task_id, None, options={"exchange": "orders", "routing_key": f"order.{queue}"})

    def send_chord(self, members, task_id, queue):
        """Send a chord. Each member is a task, its ID and its queue."""
        body = self.harness.app.tasks["total"].s().set(task_id=task_id, queue=queue)
        chord([self._sign(*member) for member in members], app=self.harness.app)(body)

    def ping(self):
        """Return the names of up to two workers that answer in time."""
        return sorted(name for reply in self.harness.app.control.ping(timeout=10, limit=2) for name in reply)

    def revoke(self, task_id):
        self.harness.app.control.revoke(task_id)


def build_from_environment():
    return build(os.environ["HARNESS_DATABASE_URL"], os.environ["SHOP_GATES"], float(os.environ["SHOP_LEASE"]))


def __getattr__(name):
    """Build the app for `celery -A brokerless_shop:app`."""
    if name != "app":
        raise AttributeError(name)
    globals()["app"] = build_from_environment().app
    return globals()["app"]


if __name__ == "__main__":
    client = Client(build_from_environment())
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        print(json.dumps(getattr(client, method)(*arguments)), flush=True)
