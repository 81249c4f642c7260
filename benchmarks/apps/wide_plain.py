"""Plain Celery's side of `benchmarks.width`."""

import os
from typing import Any

from celery import Celery
from sqlalchemy import create_engine, make_url
from sqlalchemy.orm import sessionmaker

from benchmarks.apps.ledger import write

engine = create_engine(make_url(os.environ["HARNESS_DATABASE_URL"]).set(drivername="postgresql+psycopg2"))
Sessions = sessionmaker(engine)
app = Celery("wide_plain", set_as_current=False)
app.conf.task_default_queue = "wide_plain"


@app.task(shared=False)
def credit(account: int) -> None:
    with Sessions.begin() as session:
        write(session, account, 1, 0.0)


@app.task(shared=False)
def store(items: list[dict[str, Any]]) -> None:
    credit(len(items))


@app.task(shared=False)
def commit_steps(steps: int) -> None:
    for step in range(steps):
        credit(step)


@app.task(shared=False)
def fail(account: int) -> None:
    """Record a failure and raise, as a task does that has no dead letters."""
    credit(account)
    raise ValueError(f"account {account} is closed")
