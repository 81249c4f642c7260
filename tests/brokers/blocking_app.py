"""An application with a job, and a plain task whose query blocks gevent's hub while the ledger is locked."""

import json
import os
from contextlib import closing
from pathlib import Path

import psycopg2
from celery import Celery

from harness import Harness
from tests.rigs.result_files import write_results_atomically

FOLDER = Path(os.environ["FOLDER"])

write_results_atomically()
app = Celery("shop", broker=os.environ["BROKER_URL"], backend=f"file://{FOLDER}")
app.conf.update(json.loads(os.environ["TEST_SETTINGS"]), harness_watch="off")
harness = Harness(app)


@harness.job(atomic=False)
def job():
    pass


def send_email(self):
    with closing(psycopg2.connect(os.environ["HARNESS_DATABASE_URL"])) as connection, connection:
        connection.cursor().execute("INSERT INTO ledger (job_id) VALUES (%s)", [self.request.id])


app.task(name="early", bind=True)(send_email)
app.task(name="late", bind=True, acks_late=True)(send_email)
