"""Rarely needed jobs, enabled by the `odd_jobs` fixture. Every registered job slows a worker's startup."""

import os
import signal
import sys
import time
from datetime import timedelta
from pathlib import Path

from celery.exceptions import Ignore, Reject
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Batch, Job, JobTask
from tests.rigs.apps.standard import effect, fails_until, harness, once, quick


@harness.job(name="mixed", policy=quick, time_limit=3)
def mixed(session: Session, job: Job, what: str = "", pause: float = 0.0) -> None:
    """Record the process ID, and fail on the first delivery in the way that `what` selects."""
    effect(session, job, f"{os.getpid()} {job.attempt} {job.deliveries}")
    time.sleep(pause)
    if job.attempt > 1 or job.deliveries > 1:
        return
    if what == "fails":
        raise ValueError("the first try fails")
    if what == "kills":
        os.kill(os.getpid(), signal.SIGKILL)
    if what == "cuts":
        session.execute(text("SELECT pg_terminate_backend(pg_backend_pid())"))
    if what == "sets":
        session.execute(text("SET application_name = 'changed'"))
    if what == "hangs":
        time.sleep(60)


@harness.job(name="gated", policy=quick)
def gated(session: Session, job: Job, gate: str = "") -> None:
    """If `gate` is given, create that file and keep running until the test removes it."""
    effect(session, job)
    if gate:
        Path(gate).touch()
        while Path(gate).exists():
            time.sleep(0.02)


@harness.job(name="shares", policy=quick, together=40)
def shares(session: Session, job: Job, what: str = "") -> None:
    """Record the transaction ID. With `what="hot"`, also update a contended row."""
    effect(session, job, str(session.scalar(text("SELECT pg_current_xact_id()"))))
    if what == "hot":
        session.execute(text("UPDATE hot SET n = n + 1"))
    if what == "fails" and job.attempt == 1:
        raise ValueError("the first try fails")


@harness.job(name="lists", policy=quick)
def lists(session: Session, several: Batch[str]) -> None:
    """Record the batch size, attempt and delivery of each job in one statement."""
    rows = [
        {"id": job.id, "note": f"{len(several)} {job.attempt} {job.deliveries}", "task": job.task}
        for job in several.jobs
    ]
    session.execute(text("INSERT INTO ledger (job_id, task, note) VALUES (:id, :task, :note)"), rows)
    for what, job in zip(several, several.jobs, strict=True):
        if what == "fails" and job.attempt == 1:
            raise ValueError("the first try fails")
        if what == "kills" and job.attempt == job.deliveries == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        if what == "hangs" and job.attempt == job.deliveries == 1:
            time.sleep(60)
        if what == "sleeps":
            time.sleep(1)


@harness.job(name="kills_worker", policy=quick)
def kills_worker(session: Session, job: Job, starts: str = "") -> None:
    """Kill the worker on every run, after appending one byte to the file `starts`."""
    effect(session, job)
    if starts:
        with open(starts, "ab") as file:
            file.write(b".")
    os.kill(os.getppid(), signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


@harness.job(name="leaves_process", policy=once)
def leaves_process(session: Session, job: Job, seconds: float) -> None:
    """Fork a process that outlives the job, and record its ID."""
    pid = os.fork()
    if not pid:
        time.sleep(seconds)
        os._exit(0)
    effect(session, job, str(pid))


@harness.job(name="raises", policy=once)
def raises(session: Session, job: Job, what: str) -> None:
    effect(session, job)
    if what == "system_exit":
        sys.exit(3)
    if what == "keyboard_interrupt":
        raise KeyboardInterrupt
    if what == "generator_exit":
        raise GeneratorExit
    if what == "recursion":

        def deeper() -> None:
            deeper()

        deeper()
    if what == "memory":
        raise MemoryError
    if what == "reject":
        raise Reject("no", requeue=False)
    if what == "ignore":
        raise Ignore
    if what == "bug":
        unknown_name  # type: ignore[name-defined]  # noqa: B018, F821
    if what == "misfit":
        effect(session, job, nota="it has no such parameter")  # type: ignore[call-arg]
    if what == "none":
        session.execute(text("SELECT 1 WHERE false")).first().count(1)  # type: ignore[union-attr]
    if what == "group":
        raise ExceptionGroup("both", [ValueError("a"), TypeError("b")])
    if what == "unpicklable":

        class Local(Exception):
            def __reduce__(self) -> str:
                raise TypeError("cannot pickle")

        raise Local("x")
    if what == "speechless":

        class Speechless(Exception):
            def __str__(self) -> str:
                raise RuntimeError("no words")

            __repr__ = __str__

        raise Speechless


@harness.job(name="tries_some", policy=quick, retry=(LookupError,))
def tries_some(session: Session, job: Job, key: bool) -> None:
    effect(session, job)
    raise (KeyError if key else ValueError)("some are tried again")


@harness.job(name="for_ever", policy=quick, remember="forever")
def for_ever(session: Session, job: Job, good: int = 1) -> None:
    fails_until.run(session, job, good)


@harness.job(name="for_a_month", policy=quick, remember=timedelta(days=30))
def for_a_month(session: Session, job: Job) -> None:
    effect(session, job)


@harness.job(name="celery_retry", policy=quick, bind=True)
def celery_retry(self: JobTask, session: Session, job: Job) -> None:
    effect(session, job)
    if job.attempt < 3:
        self.retry(countdown=0.1)


@harness.job(name="commits", policy=quick)
def commits(session: Session, job: Job) -> None:
    effect(session, job)
    session.commit()


@harness.job(name="swallows", policy=quick)
def swallows(session: Session, job: Job) -> None:
    effect(session, job)
    try:
        session.execute(text("SELECT 1/0"))
    except Exception:
        pass


@harness.job(name="swallows_sql_error", policy=quick)
def swallows_sql_error(session: Session, job: Job) -> None:
    """Swallow a database error, so that the next statement fails without naming the cause."""
    try:
        session.execute(text("SELECT 1/0"))
    except Exception:
        pass
    effect(session, job)


@harness.job(name="asks_elsewhere", policy=quick)
def asks_elsewhere(session: Session, job: Job) -> None:
    """Raise a remote connection error over a healthy connection, as postgres_fdw and dblink do."""
    effect(session, job)
    words = "server closed the connection unexpectedly"
    session.execute(text(f"DO $$ BEGIN RAISE EXCEPTION '{words}' USING ERRCODE = '08006'; END $$"))


def waiters(session: Session) -> int:
    """Count the duplicate deliveries that are waiting for this transaction's fence."""
    query = "SELECT count(*) FROM pg_locks WHERE NOT granted AND transactionid = pg_current_xact_id()::xid"
    return int(session.execute(text(query)).scalar_one())


@harness.job(name="race", policy=once)
def race(session: Session, job: Job, pause: float, switch: str = "") -> None:
    """Sleep, then record the number of waiters. If `switch` names a new file, the first delivery fails."""
    time.sleep(pause)
    seen = waiters(session)
    effect(session, job, str(seen))
    if switch:
        try:
            file = os.open(switch, os.O_CREAT | os.O_EXCL | os.O_WRONLY)
        except FileExistsError:
            return
        os.write(file, str(seen).encode())
        os.close(file)
        raise ValueError("the first copy fails its last try")


@harness.job(name="early", policy=quick, acks_late=False)
def early(session: Session, job: Job, pause: float) -> None:
    effect(session, job)
    time.sleep(pause)


@harness.job(name="sweep", on_expired="drop")
def sweep(session: Session, job: Job) -> None:
    effect(session, job)
