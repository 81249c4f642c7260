"""An app whose tasks wait in a statement that commits by itself, or in a shell command."""

import asyncio
import ctypes
import json
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from functools import cache
from pathlib import Path

import asyncpg
import django
import psycopg
import psycopg2.extras
import psycopg_pool
from celery import Celery, Task, current_task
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
harness = Harness(app, track=["tracked", "slow_hook"])
children = []
shared = {}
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


def through_async_psycopg(sql):
    async def run():
        async with await psycopg.AsyncConnection.connect(DSN, autocommit=True) as opened:
            await opened.execute(sql)

    asyncio.run(run())


def through_global(sql):
    shared["connection"] = psycopg2.connect(DSN)
    shared["connection"].autocommit = True
    get_shared_connection().cursor().execute(sql)


def through_temporary_cursor(sql):
    open_cursor().execute(sql)


def open_cursor():
    connection = psycopg2.connect(DSN)
    connection.autocommit = True
    return connection.cursor()


def get_shared_connection():
    return shared["connection"]


@cache
def get_pool():
    return psycopg_pool.ConnectionPool(DSN, min_size=1, max_size=1, kwargs={"autocommit": True}, open=True)


def through_pool(sql):
    with get_pool().connection() as opened:
        opened.execute(sql)


def through_returned_connection(sql):
    with get_pool().connection() as opened:
        opened.execute("SELECT 1")
    hang()


def through_copy(sql):
    opened = psycopg.connect(DSN, autocommit=True)
    with opened.cursor().copy("COPY ledger (job_id) FROM STDIN") as copy:
        copy.write_row([current_task.request.id])
        hang()


def through_gil(sql):
    note_start()
    mutex = ctypes.create_string_buffer(64)
    libc = ctypes.PyDLL(None)
    libc.pthread_mutex_lock(mutex)
    libc.pthread_mutex_lock(mutex)


def through_background_thread(sql):
    threading.Thread(target=through_sqlalchemy, args=[sql]).start()


def through_nothing(sql):
    hang()


def note_start():
    Path(os.environ["FOLDER"], current_task.request.id).write_text(str(os.getpid()))


def hang():
    note_start()
    while Path(os.environ["FOLDER"], current_task.request.id).exists():
        time.sleep(0.02)


def through_cleanup(sql):
    try:
        through_django(sql)
    finally:
        through_sqlalchemy(sql)


def through_slow_cleanup(sql):
    try:
        hang()
    finally:
        through_psycopg(f"SELECT pg_sleep(1); {sql}")


def through_blocked_hub(sql):
    """Return when an operator's termination has been audited, without having yielded to gevent's hub."""
    hang()
    with engine.connect() as opened:
        while not opened.exec_driver_sql("SELECT 1 FROM core.audit_log WHERE action = 'terminated'").first():
            opened.exec_driver_sql("SELECT pg_sleep(0.02)")
        opened.exec_driver_sql(sql)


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


class SlowHook(Task):
    def on_success(self, *args):
        hang()


@app.task(name="slow_hook", base=SlowHook)
def slow_hook(how):
    pass


@harness.job(name="own_commits", atomic=False, retry=ConnectionError, lock=lambda how: "one")
def own_commits(how):
    write(how)
