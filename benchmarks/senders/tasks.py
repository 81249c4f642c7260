"""The task that ships an order. `BENCH_KIND` makes it a `job` or a `plain` task, whose app has no harness."""

import os
from typing import Any

from celery import Celery
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import Session, sessionmaker

url = make_url(os.environ["HARNESS_DATABASE_URL"])
sessions = sessionmaker(create_engine(url.set(drivername="postgresql+psycopg2")))
app = Celery("shop", broker=os.environ["CELERY_BROKER_URL"])
app.conf.update(task_default_queue="shop", task_time_limit=300)

#: `committed_at` is NULL if the task has missed its row.
_SHIP = text("""INSERT INTO bench.shipments (committed_at, started_at) VALUES (
    (SELECT pg_xact_commit_timestamp(xmin) FROM bench.orders WHERE id = :id), clock_timestamp())""")
ship: Any

if os.environ["BENCH_KIND"] == "job":
    from harness import Harness

    harness = Harness(app, database="django") if os.environ.get("BENCH_DJANGO") else Harness(app, sessions=sessions)

    def ship_in_job(session: Session, order_id: int) -> None:
        session.execute(_SHIP, {"id": order_id})

    ship = harness.job(name="ship")(ship_in_job)
else:

    def ship_in_task(order_id: int) -> None:
        with sessions.begin() as session:
            session.execute(_SHIP, {"id": order_id})

    ship = app.task(name="ship")(ship_in_task)
