"""Jobs that report progress and can be cancelled, on the adapter that `ADAPTER` selects.

A handler stops at a gate while the test holds the advisory lock of its job ID.
"""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import count

import psycopg2
import tenacity

from harness import Cancelled, Job, Limit, Policy, Unique
from tests.transaction import backends
from tests.transaction.backends import KIND, URL, AlchemyDb, DjangoDb, SessionType, harness, settle

app = backends.app
app.conf.harness_run_lease = 8
QUICKLY = Policy(stop=tenacity.stop_after_attempt(3), wait=tenacity.wait_fixed(0), reason="tests")


def scenario(**options):
    """Register `async def name(db, job)` as a job that returns its result."""

    def register(function):
        def run(session: SessionType, job: Job):
            try:
                function((DjangoDb if KIND == "django" else AlchemyDb)(session, job), job).send(None)
            except StopIteration as end:
                return end.value

        async def run_async(session: SessionType, job: Job):
            return await function(AlchemyDb(session, job), job)

        if os.environ["POOL"] == "gevent":  # which runs only jobs with atomic=False
            return None
        return harness.job(name=function.__name__, **options)(run_async if KIND == "async" else run)

    return register


def outside(statement, *parameters):
    url = os.environ.get("GATE_URL") or URL.set(drivername="postgresql").render_as_string(hide_password=False)
    with closing(psycopg2.connect(url)) as connection, connection, connection.cursor() as cursor:
        cursor.execute(statement, parameters)


def gate(job):
    outside("SELECT pg_advisory_xact_lock(hashtext(%s))", job.id)


@scenario(status=True)
async def reports(db, job):
    await db.add("a")
    await db.sql("SELECT 1")
    job.progress(40, 100, "orders")
    gate(job)
    await job.progress(100, 100)
    return {"rows": 1}


@scenario(status=True)
async def never_checks(db, job):
    if job.state is None:
        await db.add("kept")
        await settle(job.checkpoint(1))
    await db.add("lost")
    job.progress(1)
    gate(job)


@scenario(status=True)
async def checkpoints_later(db, job):
    await db.add("lost")
    gate(job)
    await settle(job.checkpoint(1))


@scenario(status=True)
async def swallows_cancelled(db, job):
    await db.add("lost")
    gate(job)
    with suppress(Cancelled):
        job.progress(1)


@scenario(status=True, policy=QUICKLY)
async def fails_later(db, job):
    gate(job)
    raise ValueError("boom")


@scenario(status=True)
async def commits_early(db, job):
    await db.add("a")
    await settle(job.commit())
    gate(job)
    return "late"


@scenario(status=True)
async def reports_often(db, job):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: [job.progress(number, 5000) for number in range(1, 5001)]).result()
    gate(job)


@scenario(status=True)
async def dies(db, job):
    await db.add("lost")
    gate(job)
    os.kill(os.getpid(), signal.SIGKILL)


if os.environ["POOL"] == "prefork":

    @scenario(status=True, effects="external", time_limit=120)
    async def external(db, job):
        await db.add("a")
        await db.sql("SELECT 1")
        gate(job)
        return "charged"


@scenario(policy=QUICKLY)
async def without_status(db, job):
    await db.add("a")
    gate(job)
    if job.id.startswith("checks"):
        job.progress(1)
    if job.id.startswith("fails"):
        raise ValueError("boom")


@harness.job(name="non_atomic", status=True, atomic=False)
def non_atomic(job: Job, checks: bool) -> int:
    outside("INSERT INTO ledger (job_id, note) VALUES (%s, 'a')", job.id)
    job.progress(1, 2)
    gate(job)
    if checks:
        with suppress(Exception):
            job.progress(2, 2)
    return 7


@harness.job(name="hot_loop", status=True, atomic=False)
def hot_loop(job: Job, endless: bool) -> None:
    for number in count(1) if endless else range(1, 5001):
        job.progress(number, 5000, "a\0b\ud800 %s; " + "é" * 2000)


@harness.job(name="reconnects", status=True, atomic=False)
def reconnects(job: Job) -> None:
    job.progress(1)
    gate(job)
    job.progress(2)


@scenario(status=True, on_dead="block")
async def blocks_its_key(db, job):
    await db.add("a")
    gate(job)


@scenario(status=True, limits=[Limit("exports", concurrency=1)])
async def limited(db, job):
    await db.add("a")
    gate(job)


@scenario(status=True, unique=Unique())
async def unique(db, job):
    await db.add("a")
    gate(job)
    return job.id


@harness.job(name="hangs", atomic=False)
def hangs(job: Job) -> None:
    outside("INSERT INTO ledger (job_id, note) VALUES (%s, %s)", job.id, str(os.getpid()))
    gate(job)


@harness.job(name="errback", atomic=False)
def errback(job_id: str) -> None:
    outside("INSERT INTO ledger (job_id, note) VALUES (%s, 'errback')", job_id)


@scenario(status=True)
async def races(db, job):
    await db.add("a")
    gate(job)
