"""A job that sends one statement twice, and so with ten faults to rehearse."""

import os

from celery import Celery
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import Session, sessionmaker

from harness import Harness

engine = create_engine(make_url(os.environ["HARNESS_DATABASE_URL"]).set(drivername="postgresql+psycopg2"))
app = Celery("rehearsed")
app.conf.update(task_default_queue="rehearsed", task_time_limit=300)
harness = Harness(app, sessions=sessionmaker(engine))
COUNT = text("SELECT count(*) FROM bench.ledger WHERE account_id = :account")
INSERT = text("INSERT INTO bench.ledger (account_id, points, sent) VALUES (:account, :points, 0)")


@harness.job
def transfer(session: Session, account: int) -> None:
    for points in (-1, 1):
        session.execute(INSERT, {"account": account, "points": points})
