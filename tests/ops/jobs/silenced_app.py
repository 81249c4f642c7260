"""An app whose job runs on the application's connection, and whose first run sends a marked statement."""

import json
import os
from pathlib import Path

import django
from celery import Celery, current_task
from django.conf import settings
from django.db import connection
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import Session, sessionmaker
from tenacity import wait_none

from harness import Harness, Policy

URL = make_url(os.environ["APP_DATABASE_URL"]).set(drivername="postgresql+psycopg2")
app = Celery("billing", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs", **json.loads(os.environ["TEST_SETTINGS"]))
app.conf.harness_database_url = ""

if os.environ["SETUP"] == "django":
    database = {"NAME": URL.database, "USER": URL.username, "PASSWORD": URL.password, "HOST": URL.host}
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "PORT": URL.port, **database}})
    django.setup()
    harness = Harness(app, database="django")

    def execute(session, sql):
        connection.cursor().execute(sql)
else:
    sessions = sessionmaker(create_engine(URL))
    harness = Harness(app, sessions=sessions)

    def execute(session, sql):
        session.execute(text(sql))


@harness.job(name="default", policy=Policy(wait=wait_none(), reason="tests do not wait"))
def default(session: Session, how: str) -> None:
    job_id = current_task.request.id
    execute(session, f"INSERT INTO ledger (job_id) VALUES ('{job_id}')")
    ran = Path(os.environ["FOLDER"], job_id)
    if not ran.exists():
        ran.write_text(str(os.getpid()))
        execute(session, "SELECT 'silenced'")
