"""Tasks that hand their work to a child process. `ADAPTER` is "django" or "sqlalchemy"."""

import asyncio
import multiprocessing
import operator
import os
import threading
from concurrent.futures import InterpreterPoolExecutor, ProcessPoolExecutor
from contextlib import contextmanager, nullcontext
from functools import cache, partial

import billiard
import django
from celery import Celery, current_task
from django.conf import settings
from django.db import connection, transaction
from sqlalchemy import NullPool, create_engine, event, make_url, orm, select, text

from harness import Harness, Job

URL = make_url(os.environ["HARNESS_DATABASE_URL"]).set(drivername="postgresql+psycopg2")
USES_DJANGO = os.environ["ADAPTER"] == "django"

app = Celery("children", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs", harness_relay="off")
if USES_DJANGO:
    database = {"NAME": URL.database, "USER": URL.username, "PASSWORD": URL.password, "PORT": URL.port}
    database |= {"HOST": URL.host or URL.query["host"], "ENGINE": "django.db.backends.postgresql"}
    settings.configure(DATABASES={"default": database})
    django.setup()
    harness = Harness(app, database="django")
else:
    Session = orm.sessionmaker(create_engine(URL, poolclass=NullPool))
    harness = Harness(app, sessions=Session)
if os.environ.get("PRELOADS_APP", "yes") == "yes":
    multiprocessing.set_forkserver_preload([__name__])


@contextmanager
def begin():
    """Provide what `once()` takes, and a function that runs a statement."""
    if USES_DJANGO:
        try:
            with transaction.atomic(), connection.cursor() as cursor:
                yield connection, cursor.execute
        finally:
            connection.close()
    else:
        with Session.begin() as session:
            yield session, session.connection().exec_driver_sql


def run(statement, task_id):
    with begin() as (_, execute):
        execute(statement, (task_id,))


def writes(task_id):
    run("INSERT INTO ledger (job_id) VALUES (%s)", task_id)


def writes_in_function(task_id):
    run("SELECT add_note(%s)", task_id)


def writes_in_thread(task_id):
    thread = threading.Thread(target=writes, args=[task_id])
    thread.start()
    thread.join()


def writes_once(task_id):
    with begin() as (session, execute):
        if harness.once(session, "note", job_id=task_id):
            execute("INSERT INTO ledger (job_id) VALUES (%s)", (task_id,))


def reads(task_id):
    run("SELECT count(*) FROM ledger WHERE job_id = %s", task_id)


def computes(task_id):
    sum(map(ord, task_id))


def sends(task_id):
    plain_note.delay(task_id)


def sends_job(task_id):
    note.delay(task_id)


def applies_job(task_id):
    note.apply([task_id])


def sends_with_id(task_id):
    note.apply_async([task_id], task_id=f"{task_id}/note")


def sends_immediately(task_id):
    with harness.send_immediately():
        sends(task_id)


@cache
def get_executor(method, owner=None):
    return ProcessPoolExecutor(1, multiprocessing.get_context(method))


@cache
def get_pool(method):
    return multiprocessing.get_context(method).Pool(1)


class Subclass(multiprocessing.Process):
    run = lambda self: self.work()  # noqa: E731  # as a decorator without `wraps` leaves it


def hand_over(child, work):
    """Wait for `work` in a child such as "pool spawn". As in many programs, nobody looks at its error."""
    kind, method = child.split()
    work = partial(globals()[work], current_task.request.id)
    if kind in ("process", "billiard"):
        process = (billiard if kind == "billiard" else multiprocessing).get_context(method).Process(target=work)
        process.start()
        process.join()
    elif kind == "subclass":
        process = Subclass()
        process.work = work
        process.start()
        process.join()
    elif kind == "fresh":
        get_executor(method, owner="fresh").submit(work).exception()
    elif kind == "map":
        get_pool(method).map(operator.call, [work])
    elif kind == "pool":
        get_pool(method).starmap_async(work, [()]).wait()
    else:
        get_executor(method).submit(work).exception()


@harness.job(name="job")
def atomic(child: str, work: str, block: str = "", *, job: Job):
    blocks = {"": nullcontext, "outside": job.outside_transaction, "immediately": harness.send_immediately}
    with blocks[block]():
        hand_over(child, work)


@harness.job(name="awaits")
async def awaits(work: str, *, job: Job):
    await asyncio.get_running_loop().run_in_executor(get_executor("forkserver"), globals()[work], job.id)


def writes_on_signal(ready, go, task_id):
    ready.set()
    go.wait()
    writes(task_id)


@harness.job(name="outlived", max_retries=0)
def outlived(session: orm.Session, method: str, moment: str, *, job: Job):
    """Start a child, and let it write at `moment`."""
    context = multiprocessing.get_context(method)
    ready, go = context.Event(), context.Event()
    process = context.Process(target=writes_on_signal, args=[ready, go, job.id])
    process.start()
    ready.wait()

    def let_write(*_):
        go.set()
        process.join()

    if moment == "commit":
        job.commit()
        let_write()
    elif moment == "failed commit":
        session.execute(text("CREATE TEMP TABLE twice (n int UNIQUE DEFERRABLE INITIALLY DEFERRED) ON COMMIT DROP"))
        session.execute(text("INSERT INTO twice VALUES (1), (1)"))
        try:
            job.commit()
        finally:
            let_write()
    elif moment == "checkpoint":
        if job.state is None:
            job.checkpoint(1)
        let_write()
    elif USES_DJANGO:
        transaction.on_commit(let_write)
    else:
        event.listen(session, "after_commit", let_write, once=True)
        session.execute(select(1))  # a session that is never used has no commit


@harness.job(name="uses_interpreter")
def uses_interpreter():
    with InterpreterPoolExecutor(1) as executor:
        assert executor.submit(abs, -1).result() == 1


@harness.job(name="finds_harness_loaded")
def finds_harness_loaded():
    check = "assert 'harness.jobs.child_processes' in __import__('sys').modules"
    with ProcessPoolExecutor(1, initializer=exec, initargs=(check,)) as executor:
        executor.submit(abs, -1).result()


@harness.job(name="waits", defer_commits=True)
def waits(child: str):
    hand_over(child, "computes")
    run("SELECT pg_advisory_xact_lock(1), %s::text", "")


@harness.job(name="note", defer_commits=True)
def note(task_id: str):
    writes(task_id)


plain_note = app.task(name="plain_note")(writes)
harness.job(name="not_atomic", atomic=False)(hand_over)
harness.job(name="repeatable", effects="none")(hand_over)
app.task(name="plain")(hand_over)
