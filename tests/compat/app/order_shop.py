"""An application whose jobs take a pydantic model and store what they received. It runs on 0.7.0 and later.

Like `leased_shop`, it holds jobs at gates, and is a web process of the release on the path when run as a script.
"""

import json
import os
import sys
from datetime import datetime
from decimal import Decimal
from uuid import UUID, uuid4

from celery import Celery
from leased_shop import Client as LeasedClient
from leased_shop import Gates
from pydantic import BaseModel, Field, model_validator
from shop import HOURLY, Line
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness, Job, Permanent

WRITE = text("INSERT INTO effects (job_id, data, given) VALUES (:name, :data, :given)")

app = Celery("shop", broker=os.environ["CELERY_BROKER_URL"])
app.conf.task_default_queue = "shop"
harness = Harness(app, relay_poll=0.1, elected=1, sentry=False)
gates = Gates(os.environ["SHOP_GATES"])


class Order(BaseModel):
    name: str
    lines: list[Line]
    placed_at: datetime
    token: UUID = Field(default_factory=uuid4)
    coupon: str | None = "WELCOME"
    note: str | None = None


class Invoice(Order):
    """A model that does not read back one of its defaults, and that 0.7.0 therefore cannot send."""

    total: Decimal = 0
    labels: list[str] = Field(default_factory=lambda: ["new"])


class Charge(Order, extra="allow"):
    details: dict = Field(default_factory=dict)

    @model_validator(mode="after")
    def move_extras(self):
        self.details.update(self.model_extra)
        self.model_extra.clear()
        return self


def store(session: Session, job: Job, order: Order):
    """Write the order, and then fail if its name says so."""
    gates.pass_through(order.name)
    given = sorted(order.model_fields_set)
    session.execute(WRITE, {"name": order.name, "data": order.model_dump_json(), "given": given})
    if order.name.startswith("retried") and job.attempt == 1:
        raise TimeoutError("the first attempt")
    if order.name.startswith("failed") and not session.scalar(text("SELECT count(*) FROM fixed")):
        raise Permanent("not fixed yet")


harness.job(name="order", policy=HOURLY)(store)
harness.job(name="offer", policy=HOURLY, on_expired="drop")(store)


@harness.job(name="invoice", policy=HOURLY)
def store_invoice(session: Session, job: Job, order: Invoice):
    store(session, job, order)


@harness.job(name="charge", policy=HOURLY)
def store_charge(session: Session, job: Job, order: Charge):
    store(session, job, order)


def build_order(task, fields):
    return Invoice(**fields) if task == "invoice" else Order(**fields)


class Client(LeasedClient):
    """Each send returns the order that it has sent, with its defaults."""

    def send(self, task, fields, job_id, queue, options):
        order = build_order(task, fields)
        app.tasks[task].apply_async([order], task_id=job_id, queue=queue, **options)
        return order.model_dump(mode="json")

    def enqueue(self, task, fields, job_id, queue, options):
        order = build_order(task, fields)
        with harness.database.begin() as session:
            harness.enqueue(session, app.tasks[task].s(order).set(queue=queue, **options), job_id=job_id)
        return order.model_dump(mode="json")

    def send_dictionary(self, task, fields, queue):
        """Send a dictionary that is not plain JSON, under the ID of its name."""
        order = fields | {"placed_at": datetime.fromisoformat(fields["placed_at"])}
        app.tasks[task].apply_async([order], task_id=fields["name"], queue=queue)


if __name__ == "__main__":
    client = Client(harness)
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        print(json.dumps(getattr(client, method)(*arguments)), flush=True)
