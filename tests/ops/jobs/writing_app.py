"""An app whose tasks wait in a statement that commits by itself, or in a shell command."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from pathlib import Path

import asyncpg
import django
import psycopg
import psycopg2.extras
from celery import Celery, current_task
from celery.worker import WorkController
from django.conf import settings
from django.db import connection
from sqlalchemy import NullPool, create_engine, make_url

from harness import Harness

URL = make_url(os.environ["APP_DATABASE_URL"]).set(drivername="postgresql")
DSN = URL.render_as_string(hide_password=False)
_DATABASE = {"NAME": URL.database, "USER": URL.username, "PASSWORD": URL.password, "HOST": URL.host, "PORT": URL.port}
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **_DATABASE}})
django.setup()
sys.modules["psycopg"] = None  # Django would prefer psycopg 3, which cancels on SIGTERM by itself
assert connection.Database is psycopg2
sys.modules["psycopg"] = psycopg
engine = create_engine(URL.set(drivername="postgresql+psycopg2"), isolation_level="AUTOCOMMIT", poolclass=NullPool)

app = Celery("billing", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs", **json.loads(os.environ["TEST_SETTINGS"]))
harness = Harness(app, track=["tracked"])
children = []
if os.environ["NO_EVENT_LOOP"]:  # as on a broker whose transport has no support for it
    WorkController.should_use_eventloop = lambda self: False


def through_django(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


def through_sqlalchemy(sql):
    with engine.connect() as opened:
        opened.exec_driver_sql(sql)


def through_asyncpg(sql):
    async def run():
        opened = await asyncpg.connect(DSN, statement_cache_size=0)
        await opened.execute(sql)

    asyncio.run(run())


def through_psycopg(sql):
    with closing(psycopg.connect(DSN, autocommit=True)) as opened:
        opened.execute(sql)


def through_green_psycopg2(sql):
    psycopg2.extensions.set_wait_callback(psycopg2.extras.wait_select)
    through_sqlalchemy(sql)


def through_cleanup(sql):
    try:
        through_django(sql)
    finally:
        through_sqlalchemy(sql)


def through_threads(sql):
    with ThreadPoolExecutor(2) as threads:
        wait([threads.submit(through_sqlalchemy, sql) for _ in range(2)])


def through_retries(sql):
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    while True:
        with suppress(Exception):
            through_sqlalchemy(sql)


def through_shell(sql):
    """Start processes, which write their IDs to files named after them."""
    folder = Path(os.environ["FOLDER"])
    children.append(subprocess.Popen("echo $$ > detached; sleep 600", shell=True, cwd=folder, start_new_session=True))
    deaf = "(trap '' TERM; sleep 600 & echo $! > deaf; wait) &"
    subprocess.run(f"{deaf} sleep 600 & echo $! > grandchild; echo $$ > shell; wait", shell=True, cwd=folder)


def through_helper(sql):
    children.append(subprocess.Popen("echo $$ > earlier; sleep 600", shell=True, cwd=os.environ["FOLDER"]))


def write(how):
    globals()[f"through_{how}"](f"INSERT INTO ledger (job_id) VALUES ('{current_task.request.id}')")


@app.task(name="tracked")
def tracked(how):
    write(how)


@harness.job(name="own_commits", atomic=False, retry=ConnectionError, lock=lambda how: "one")
def own_commits(how):
    write(how)
