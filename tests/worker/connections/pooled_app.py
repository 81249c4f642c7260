"""A job with each option, on the adapter that `ADAPTER` selects."""

import os
import time
from contextlib import closing

import psycopg2
from sqlalchemy import create_engine, text

from harness import Limit
from tests.transaction import backends
from tests.transaction.backends import KIND, URL, another, harness, quickly, scenario, settle

app = backends.app
app.conf.harness_run_lease = float(os.environ.get("RUN_LEASE", "60"))
if wait := os.environ.get("SECOND_CONNECTION_WAIT"):
    from harness.transaction import second_connection

    second_connection.TIMEOUT = float(wait)
ONE_AT_A_TIME = [Limit("one", concurrency=1)]
audit = create_engine(URL.set(drivername="postgresql+psycopg2"), pool_pre_ping=True)


def pass_gate(job):
    """Wait while the test holds the advisory lock of the job's ID. This bypasses the pooler."""
    with closing(psycopg2.connect(os.environ["GATE_URL"])) as connection, connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock(hashtext(%s))", [job.id])


def define(name, **options):
    async def write(db, job):
        await db.add("ran")
        await db.sql("SELECT 1")
        pass_gate(job)

    write.__name__ = name
    scenario(**options)(write)


define("plain")
define("limited", limits=[Limit("two", concurrency=2, rate="200/s")])
define("one_at_a_time", limits=ONE_AT_A_TIME, status=True)
define("unique", unique="{key}")
define("locked", lock="lock")
define("everything", lock="{key}", unique="{key}", limits=[Limit("three", concurrency=3)], status=True)
if "threads" not in os.environ["POOL"]:
    define("external", effects="external", time_limit=120, limits=ONE_AT_A_TIME, status=True)


@scenario(together=10)
async def together(db, job):
    await db.add("ran")


@scenario(status=True)
async def reports(db, job):
    await db.add("ran")
    for number in range(1, 51):
        job.progress(number, 50)


@scenario(status=True, policy=quickly(1))
async def reports_and_fails(db, job):
    for number in range(1, 51):
        job.progress(number, 50)
    raise ValueError("boom")


@scenario(status=True, lock="{key}", limits=[Limit("four", concurrency=4)])
async def checkpoints(db, job):
    if job.state is None:
        await db.add("ran")
        await settle(job.checkpoint(1))
    job.progress(1)


@scenario(limits=[Limit("five", concurrency=5)], lock="{key}")
async def calls_back(db, job):
    def write():
        with audit.begin() as connection:
            connection.execute(text("INSERT INTO ledger (job_id, note) VALUES (:id, 'ran')"), {"id": job.id})

    await db.sql("SELECT 1")
    db.on_commit(write)


@harness.job(name="own_commits", atomic=False, status=True, unique="{key}", lock="{key}", limits=ONE_AT_A_TIME)
def own_commits(job: backends.Job, key: str) -> None:
    with audit.begin() as connection:
        if harness.once(connection, "write"):
            connection.execute(text("INSERT INTO ledger (job_id, note) VALUES (:id, 'ran')"), {"id": job.id})
            job.progress(1)


@scenario(policy=quickly(1))
async def writes_outside(db, job):
    with job.outside_transaction():
        if KIND == "django":
            await db.add("ran")
        elif KIND != "own":
            other = another(job)
            await other.add("ran")
            await other.commit()
        else:
            with audit.begin() as connection:
                connection.execute(text("INSERT INTO ledger (job_id, note) VALUES (:id, 'ran')"), {"id": job.id})


@scenario(policy=quickly(1))
async def reads_status(db, job):
    harness.status(job.id)


@scenario(policy=quickly(1), send_on_commit=False)
async def sends_alone(db, job):
    reports.delay()


@scenario(policy=quickly(1))
async def needs_no_connection_outside(db, job):
    await db.add("ran")
    with job.outside_transaction():
        time.time()
