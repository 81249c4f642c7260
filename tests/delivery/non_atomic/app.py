"""Jobs with `atomic=False` and tracked tasks, written as applications write them. `ADAPTER` selects the ORM."""

import asyncio
import contextlib
import json
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import redis
import tenacity
from celery import Celery
from celery.exceptions import Ignore
from sqlalchemy import create_engine, event, make_url, orm, text
from sqlalchemy.exc import OperationalError

from harness import Harness, Job, Permanent, Policy
from tests.rigs.apps.environment import take_database_url

URL = make_url(take_database_url()).set(drivername="postgresql+psycopg2")
IS_DJANGO = os.environ.get("ADAPTER") == "django"
engine = create_engine(URL, pool_pre_ping=True)
SessionLocal = orm.sessionmaker(engine)

if IS_DJANGO:
    import django
    from django.conf import settings
    from django.db import connection, transaction

    default = {"NAME": URL.database, "USER": URL.username, "PASSWORD": URL.password, "HOST": URL.host, "PORT": URL.port}
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **default}})
    django.setup()

app = Celery("tests", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs", worker_lost_wait=0.2, **json.loads(os.environ["TEST_SETTINGS"]))
adoption = {"database": "django"} if IS_DJANGO else {"sessions": SessionLocal}
harness = Harness(app, relay_poll=0.1, watch="off", track=["tracked_*"], **adoption)
TWICE = Policy(stop=tenacity.stop_after_attempt(2), wait=tenacity.wait_fixed(0), reason="tests")
INSERT = "INSERT INTO ledger (job_id, note) VALUES (%s, %s)"


class Transaction:
    def __init__(self, session):
        self.handle = () if IS_DJANGO else (session,)

    def once(self, name, **options):
        return harness.once(*self.handle, name, **options)

    def write(self, job_id, note):
        if IS_DJANGO:
            connection.cursor().execute(INSERT, (job_id, str(note)))
        else:
            self.handle[0].connection().exec_driver_sql(INSERT, (job_id, str(note)))


@contextlib.contextmanager
def begin():
    with transaction.atomic() if IS_DJANGO else SessionLocal.begin() as session:
        yield Transaction(session)


def write(job_id, note):
    with begin() as open_transaction:
        open_transaction.write(job_id, note)


def count(job_id, note):
    """Count notes on a connection of its own, or return 0 while PostgreSQL is unavailable."""
    query = text("SELECT count(*) FROM ledger WHERE job_id = :id AND note = :note")
    with contextlib.suppress(OperationalError), engine.connect() as own:
        return own.scalar(query, {"id": job_id, "note": note})
    return 0


def wait_for(job_id, note):
    while not count(job_id, note):
        time.sleep(0.05)


def job(**options):
    def register(function):
        if options.get("atomic") and "gevent.monkey" in sys.modules:  # a gevent worker would refuse to start
            return function
        return harness.job(**{"name": function.__name__, "atomic": False, "policy": TWICE, **options})(function)

    return register


@job()
def writes(job: Job):
    write(job.id, "a")
    write(job.id, f"saw {count(job.id, 'a')}")
    return "result"


@job()
def fails(job: Job):
    write(job.id, job.attempt)
    assert job.replay_of


@job(retry=())
def deadlocks(job: Job):
    write(job.id, "a")
    with engine.connect() as own:
        own.exec_driver_sql("DO $$ BEGIN RAISE EXCEPTION USING ERRCODE = '40P01'; END $$")


@job(retry=())
def loses_connection(job: Job):
    write(job.id, "a")
    with engine.connect() as own:
        own.exec_driver_sql("SELECT pg_terminate_backend(pg_backend_pid())")


@job(retry=(), bind=True)
def retries_itself(self, job: Job):
    write(job.id, self.request.retries)
    if not self.request.retries:
        raise self.retry(countdown=0)


@job(retry=(), bind=True)
def pages(self, job: Job, page: int = 0):
    """Continue with other arguments, and crash once on the way."""
    write(job.id, page)
    if page == 1 and count(job.id, "1") == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    if page < 2:
        self.retry(kwargs={"page": page + 1}, countdown=0, max_retries=5, throw=False)
        write(job.id, "continued")


@job()
def ignores(job: Job):
    write(job.id, "a")
    raise Ignore


@job(retry=(), soft_time_limit=1)
def exceeds_soft_limit(job: Job):
    time.sleep(60)


@job(retry=(), time_limit=1)
def exceeds_hard_limit(job: Job):
    time.sleep(60)


@job()
def crashes(job: Job):
    write(job.id, f"{job.attempt}/{job.deliveries}")
    os.kill(os.getpid(), signal.SIGKILL)


@job(effects="external")
def charges(job: Job):
    write(job.id, "charged")
    os.kill(os.getpid(), signal.SIGKILL)


@job()
def checkpoints(job: Job):
    for part in range(job.state or 0, 7):
        write(job.id, part)
        job.checkpoint(part + 1)
        os.kill(os.getpid(), signal.SIGKILL)


@job()
def commits_early(job: Job):
    alias = job
    alias.commit()


@job()
async def awaits(job: Job):
    await asyncio.sleep(0)
    await asyncio.to_thread(write, job.id, "awaited")


def run_gated(job_id):
    write(job_id, "start")
    wait_for(job_id, "go")
    write(job_id, "end")


@job(lock="{key}")
def gated(job: Job, key: str = ""):
    run_gated(job.id)


@job(effects="external")
def gated_external(job: Job):
    run_gated(job.id)


@job()
def waits_for_file(job: Job, path: str):
    write(job.id, "start")
    while not os.path.exists(path):
        time.sleep(0.05)


@job()
def spins(job: Job, seconds: float):
    """Keep the interpreter busy without yielding to other greenlets."""
    write(job.id, "start")
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pass


@job(atomic=True, lock="{key}")
def locked_atomic(session: orm.Session, job: Job, key: str):
    Transaction(session).write(job.id, "ran")


@job(atomic=True, lock="{key}")
def locked_callback(session: orm.Session, job: Job, key: str):
    def callback(*_):
        with job.outside_transaction():
            with engine.begin() as own:
                own.exec_driver_sql(INSERT, (job.id, "start"))
            wait_for(job.id, "go")

    Transaction(session).write(job.id, "ran")
    if IS_DJANGO:
        transaction.on_commit(callback)
    else:
        event.listen(session, "after_commit", callback, once=True)


def import_rows(job_id, rows, die_every):
    with redis.Redis.from_url(os.environ["LOCK_URL"]) as client, client.lock(f"import:{job_id}", timeout=600) as lock:
        written = 0
        for row in range(rows):
            with begin() as open_transaction:
                if open_transaction.once(f"row:{row}"):
                    open_transaction.write(job_id, row)
                    written += 1
                if written == die_every:
                    lock.release()
                    os.kill(os.getpid(), signal.SIGKILL)


@job()
def imports(job: Job, rows: int, die_every: int):
    import_rows(job.id, rows, die_every)


def run_steps(job_id, fail):
    """Commit one step with a follow-up task, and roll back another."""
    with begin() as open_transaction:
        if open_transaction.once("first"):
            open_transaction.write("steps", f"first {job_id.partition('~')[0]}")
            with harness.sending(*open_transaction.handle):
                follows_up.delay(job_id.partition("~")[0])
    with begin() as open_transaction:
        assert open_transaction.once("second")
        if fail:
            raise Permanent("the second step failed")
        open_transaction.write("steps", f"second {job_id.partition('~')[0]}")


@app.task(name="follows_up")
def follows_up(job_id):
    write("steps", f"sent {job_id}")


@job()
def steps(job: Job, fail: bool):
    run_steps(job.id, fail)


@job()
def other_steps(job: Job, fail: bool):
    run_steps(job.id, False)


@app.task(name="tracked_steps", bind=True)
def tracked_steps(self):
    run_steps(self.request.id, not count(self.request.id, "fixed"))


def use_once_in_thread(job_id):
    def step(**options):
        try:
            with begin() as open_transaction:
                return open_transaction.once("step", **options)
        except Exception as error:
            return str(error)[:26]
        finally:
            if IS_DJANGO:
                connection.close()

    with ThreadPoolExecutor(1) as pool:
        results = [pool.submit(step).result(), pool.submit(step, job_id=job_id).result(), step()]
    for result in results:
        write(job_id, result)


@job()
def starts_thread(job: Job):
    use_once_in_thread(job.id)


@app.task(name="tracked_thread", bind=True)
def tracked_thread(self):
    use_once_in_thread(self.request.id)


@job(atomic=True)
def atomic_once(session: orm.Session, job: Job):
    assert harness.once("step")
    Transaction(session).write(job.id, job.attempt)
    assert job.attempt == 2


@job()
def autocommits():
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as own:
        harness.once(*([] if IS_DJANGO else [own]), "step")
