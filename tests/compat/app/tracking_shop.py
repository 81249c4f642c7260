"""An application with only plain tasks and the line from the README of 0.5.0.

Like `leased_shop`, it holds tasks at gates, and is a web process of the release on the path when run as a script.
"""

import json
import os
import sys

from celery import Celery
from leased_shop import WRITE, Gates
from leased_shop import Client as LeasedClient
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import sessionmaker

from harness import Harness

engine = create_engine(make_url(os.environ["HARNESS_DATABASE_URL"]).set(drivername="postgresql+psycopg2"))
app = Celery("shop", broker=os.environ["CELERY_BROKER_URL"])
app.conf.task_default_queue = "shop"
harness = Harness(app, sessions=sessionmaker(engine), track=["*"], history=True)


@app.task(name="ship", bind=True)
def ship(task, order, retry_in=None, needs_fix=False):
    Gates(os.environ["SHOP_GATES"]).pass_through(task.request.id)
    if retry_in and not task.request.retries:
        raise task.retry(countdown=1, queue=retry_in)
    with engine.begin() as connection:
        if needs_fix and not connection.scalar(text("SELECT count(*) FROM fixed")):
            raise ValueError("not fixed yet")
        connection.execute(WRITE, {"id": task.request.id})


class Client(LeasedClient):
    """The sends and commands of a web process."""

    def send(self, task_id, queue, arguments=None, options=None):
        ship.apply_async([f"order-{task_id}"], arguments, task_id=task_id, queue=queue, **(options or {}))


if __name__ == "__main__":
    client = Client(harness)
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        print(json.dumps(getattr(client, method)(*arguments)), flush=True)
