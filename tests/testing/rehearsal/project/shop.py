"""Faulty jobs and their corrected twins, on synchronous SQLAlchemy. Each should leave an account with 500 cents."""

import os
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path

import billiard
from celery import Celery, Task
from celery.backends.database import DatabaseBackend
from redis import Redis
from sqlalchemy import ForeignKey, create_engine, event, make_url, select, text, update
from sqlalchemy.exc import DBAPIError, OperationalError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from harness import Harness, Job, JobTask, NotReady, Unique

if "START_METHOD" in os.environ:
    billiard.set_start_method(os.environ["START_METHOD"], force=True)

engine = create_engine(make_url(os.environ["DATABASE_URL"]).set(drivername=f"postgresql+{os.environ['DRIVER']}"))
SessionLocal = sessionmaker(engine)
cache = Redis.from_url(os.environ["CACHE_URL"])
app = Celery("shop", broker=os.environ["BROKER_URL"], include=["senders"])
app.conf.update(task_default_queue="shop", task_time_limit=300)
app.conf.beat_schedule = {"interest": {"task": "shop.reads_then_writes", "schedule": 60, "args": [1, 500]}}
harness = Harness(app, sessions=SessionLocal, track=["shop.tracked_*"])


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int] = mapped_column(default=0)
    status: Mapped[str] = mapped_column(default="pending")


class Entry(Base):
    __tablename__ = "entries"
    id: Mapped[int] = mapped_column(primary_key=True)
    account: Mapped[int] = mapped_column(ForeignKey(Account.id))
    cents: Mapped[int]


def credit(session, account, cents):
    session.execute(update(Account).where(Account.id == account).values(balance=Account.balance + cents))


def set_status(session, account, status):
    session.execute(update(Account).where(Account.id == account).values(status=status))


def get_status(session, account):
    return session.scalar(select(Account.status).where(Account.id == account))


def get_upload(account):
    return Path(tempfile.gettempdir(), f"upload-{account}")


# Sound jobs of each form


@harness.job
def charge(session: Session, account: int, cents: int) -> None:
    session.get_one(Account, account, with_for_update=True).balance += cents
    session.add(Entry(account=account, cents=cents))


@harness.job(defer_commits=True)
def charge_with_deferred_commits(account: int, cents: int) -> None:
    with SessionLocal() as session:
        set_status(session, account, "processing")
        session.commit()
        credit(session, account, cents)
        session.commit()


@harness.job
def charge_with_checkpoints(session: Session, job: Job, account: int, cents: int) -> None:
    for number in range(job.state or 0, 5):
        credit(session, account, cents // 5)
        job.checkpoint(number + 1)


@harness.job
def charge_ignoring_its_checkpoints(session: Session, job: Job, account: int, cents: int) -> None:
    for number in range(2):
        credit(session, account, cents // 2)
        job.checkpoint(number + 1)


@harness.job(atomic=False)
def charge_with_late_checkpoints(job: Job, account: int, cents: int) -> None:
    if not job.state:
        with SessionLocal.begin() as session:
            credit(session, account, cents)
        job.checkpoint("credited")


@harness.job(status=True, unique="{account}")
def charge_with_options(session: Session, job: Job, account: int, cents: int) -> None:
    job.progress(1, 2)
    credit(session, account, cents)


class WithStatus(JobTask):
    def before_start(self, task_id, args, kwargs):
        with SessionLocal.begin() as session:
            unfinished = update(Account).where(Account.id == args[0], Account.status != "done")
            session.execute(unfinished.values(status="processing"))

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        with SessionLocal.begin() as session:
            set_status(session, args[0], "failed")


@app.task(base=WithStatus)
def charge_with_a_status(session: Session, account: int, cents: int) -> None:
    credit(session, account, cents)
    set_status(session, account, "done")


# An unguarded write


@harness.job(atomic=False)
def unguarded(account: int, cents: int) -> None:
    with SessionLocal.begin() as session:
        session.add(Entry(account=account, cents=cents))
        credit(session, account, cents)


@harness.job(atomic=False)
def unguarded_corrected(account: int, cents: int) -> None:
    with SessionLocal.begin() as session:
        if harness.once(session, "charge"):
            session.add(Entry(account=account, cents=cents))
            credit(session, account, cents)


# A Redis lock that a killed run leaves


@harness.job(atomic=False)
def stale_lock(account: int, cents: int) -> None:
    if cache.set(f"lock:{account}", 1, nx=True, ex=600):
        try:
            unguarded_corrected.run(account, cents)
        finally:
            cache.delete(f"lock:{account}")


@harness.job(atomic=False, lock="account:{account}")
def stale_lock_corrected(account: int, cents: int) -> None:
    unguarded_corrected.run(account, cents)


@harness.job
def locked_transaction(session: Session, account: int, cents: int) -> None:
    if cache.set(f"lock:{account}", 1, nx=True, ex=600):
        try:
            credit(session, account, cents)
        finally:
            cache.delete(f"lock:{account}")
    set_status(session, account, "seen")


@harness.job(lock="account:{account}")
def locked_transaction_corrected(session: Session, account: int, cents: int) -> None:
    credit(session, account, cents)


@harness.job(atomic=False)
def waits_for_its_lock(account: int, cents: int, lock_seconds: int) -> None:
    if not cache.set(f"lock:{account}", 1, nx=True, ex=lock_seconds):
        raise NotReady("the account is locked")
    try:
        unguarded_corrected.run(account, cents)
    finally:
        cache.delete(f"lock:{account}")


@harness.job(atomic=False)
def blocks_on_its_lock(account: int, cents: int) -> None:
    with cache.lock(f"lock:{account}", timeout=600):
        unguarded_corrected.run(account, cents)


# A helper whose commit takes the fence with it


def open_account(session, account, finish):
    set_status(session, account, "open")
    finish()


@harness.job(atomic=False)
def helper_commits(account: int, cents: int) -> None:
    with SessionLocal() as session:
        if harness.once(session, "charge"):
            open_account(session, account, session.commit)
            credit(session, account, cents)
            session.commit()


@harness.job(atomic=False)
def helper_commits_corrected(account: int, cents: int) -> None:
    with SessionLocal() as session:
        if harness.once(session, "charge"):
            open_account(session, account, session.flush)
            credit(session, account, cents)
            session.commit()


# An except block that commits "failed" and the fence


def credit_or_save_failure(account, cents, rolls_back):
    with SessionLocal() as session:
        try:
            if harness.once(session, "charge"):
                with session.begin_nested():
                    credit(session, account, cents)
                session.commit()
        except DBAPIError:
            if rolls_back:
                session.rollback()
            set_status(session, account, "failed")
            session.commit()
            raise


@harness.job(atomic=False)
def except_commits(account: int, cents: int) -> None:
    credit_or_save_failure(account, cents, rolls_back=False)


@harness.job(atomic=False)
def except_commits_corrected(account: int, cents: int) -> None:
    credit_or_save_failure(account, cents, rolls_back=True)


# A swallowed error


@harness.job(defer_commits=True)
def swallows(account: int, cents: int) -> None:
    with SessionLocal() as session:
        try:
            credit(session, account, cents)
            session.commit()
        except DBAPIError:
            session.rollback()


@harness.job(defer_commits=True)
def swallows_corrected(account: int, cents: int) -> None:
    with SessionLocal() as session:
        try:
            credit(session, account, cents)
            session.commit()
        except DBAPIError:
            session.rollback()
            raise


@harness.job(atomic=False)
def swallows_a_failed_commit(account: int, cents: int) -> None:
    with SessionLocal() as session:
        if harness.once(session, "charge"):
            credit(session, account, cents)
        try:
            session.commit()
        except DBAPIError:
            delete_upload.apply_async([account], queue="alerts")


@harness.job(atomic=False)
def uses_the_engine_of_the_harness(account: int, cents: int) -> None:
    with harness.database.begin() as session:
        is_new = harness.once(session, "charge")
    if is_new:
        with harness.database.begin() as session:
            credit(session, account, cents)


class CommitsOnSuccess(Task):
    session = SessionLocal()

    def on_success(self, *_):
        self.session.commit()

    def before_start(self, *_):
        self.session.rollback()


@harness.job(atomic=False, base=CommitsOnSuccess)
def commits_in_a_hook(account: int, cents: int) -> None:
    credit(CommitsOnSuccess.session, account, cents)


@harness.job(atomic=False)
def uses_a_raw_cursor(account: int, cents: int) -> None:
    with closing(engine.raw_connection()) as connection:
        connection.cursor().execute("UPDATE accounts SET balance = %s WHERE id = %s", [cents, account])
        connection.commit()


@harness.job
def swallows_in_an_aborted_transaction(session: Session, account: int, cents: int) -> None:
    """PostgreSQL has aborted the transaction, so the job fails although its handler returns."""
    try:
        credit(session, account, cents)
    except DBAPIError as error:
        cache.set("sqlstate", getattr(error.orig, "pgcode", None) or error.orig.sqlstate)


# A cache flag or a deleted file that survives a rollback


@harness.job
def cache_flag(session: Session, account: int, cents: int) -> None:
    if cache.set(f"charged:{account}", 1, nx=True):
        credit(session, account, cents)


@harness.job
def cache_flag_corrected(session: Session, account: int, cents: int) -> None:
    if get_status(session, account) != "done":
        credit(session, account, cents)
        set_status(session, account, "done")


@harness.job
def deletes_its_file(session: Session, account: int, cents: int) -> None:
    if get_upload(account).exists():
        credit(session, account, cents)
        get_upload(account).unlink()


@harness.job
def deletes_its_file_corrected(session: Session, account: int, cents: int) -> None:
    if get_upload(account).exists():
        credit(session, account, cents)
        harness.enqueue(session, delete_upload, account=account)


@harness.job
def delete_upload(account: int) -> None:
    get_upload(account).unlink(missing_ok=True)


# A committed "processing"


@harness.job(atomic=False)
def returns_early(account: int, cents: int) -> None:
    with SessionLocal() as session:
        if get_status(session, account) != "pending":
            return
        set_status(session, account, "processing")
        session.commit()
        credit(session, account, cents)
        set_status(session, account, "done")
        session.commit()


@harness.job(defer_commits=True)
def returns_early_corrected(account: int, cents: int) -> None:
    returns_early.run(account, cents)


# Tracked tasks


@app.task
def tracked_unguarded(account, cents):
    unguarded.run(account, cents)


@app.task
def tracked_checks_first(account, cents):
    """Only a duplicate that overlaps its second transaction gets past the check."""
    with SessionLocal.begin() as session:
        session.add(Entry(account=account, cents=0))
    with SessionLocal.begin() as session:
        if get_status(session, account) == "pending":
            credit(session, account, cents)
            set_status(session, account, "done")
    with SessionLocal.begin() as session:
        session.add(Entry(account=account, cents=0))


@app.task(autoretry_for=(DBAPIError,), default_retry_delay=600, acks_late=True, reject_on_worker_lost=True)
def tracked_with_once(account, cents):
    with SessionLocal.begin() as session:
        if harness.once(session, "charge"):
            credit(session, account, cents)


@app.task
def tracked_sends_after_its_commit(account, cents):
    with SessionLocal() as session:
        if get_status(session, account) == "pending":
            set_status(session, account, "done")
            session.commit()
            increments.delay(account, cents)


class CommitsAfterwards(Task):
    def __call__(self, *args, **kwargs):
        with SessionLocal.begin() as self.session:
            return super().__call__(*args, **kwargs)

    def on_success(self, retval, task_id, args, kwargs):
        with SessionLocal.begin() as session:
            set_status(session, args[0], "done")


@app.task(base=CommitsAfterwards, bind=True)
def tracked_with_a_base_class(self, account, cents):
    if harness.once(self.session, "charge"):
        credit(self.session, account, cents)


@app.task
def untracked(account, cents):
    time.sleep(0.3)
    unguarded.run(account, cents)


# Two jobs that overlap


def pay_pending(session):
    for account in session.scalars(select(Account.id).where(Account.status == "due")).all():
        credit(session, account, 500)
        set_status(session, account, "paid")


@harness.job
def sweeps(session: Session) -> None:
    pay_pending(session)


@harness.job(lock="sweep")
def sweeps_with_a_lock(session: Session) -> None:
    pay_pending(session)


@harness.job
def reads_then_writes(session: Session, account: int, cents: int) -> None:
    session.get_one(Account, account).balance += cents


@harness.job
def increments(session: Session, account: int, cents: int) -> None:
    credit(session, account, cents)


@harness.job(unique="{account}")
def reads_then_writes_alone(session: Session, account: int, cents: int) -> None:
    session.get_one(Account, account).balance += cents


@harness.job(unique=Unique(while_running="skip"))
def reads_then_writes_or_skips(session: Session, account: int, cents: int) -> None:
    session.get_one(Account, account).balance += cents


# Errors that only one fault shows


@harness.job
def gives_up_and_sends(session: Session, account: int, cents: int) -> None:
    for _ in range(2):
        with suppress(DBAPIError), session.begin_nested():
            credit(session, account, cents)
            break
    delete_upload.delay(account)


@harness.job
def gives_up_and_reports(session: Session, job: Job, account: int, cents: int) -> None:
    gives_up_and_sends.run(session, account, cents)
    results = DatabaseBackend(app=app, url=engine.url.render_as_string(hide_password=False))
    results.store_result(job.id, None, "PROGRESS")


@harness.job(atomic=False)
def swallows_an_outage(account: int, cents: int) -> None:
    with suppress(OperationalError):
        unguarded_corrected.run(account, cents)


@harness.job(bind=True)
def gives_up_after_a_retry(self, session: Session, account: int, cents: int) -> None:
    try:
        with session.begin_nested():
            credit(session, account, cents)
    except DBAPIError as error:
        if not self.request.retries:
            raise self.retry(exc=error) from error


# Other jobs and services


@harness.job(atomic=False)
def calls_a_provider(account: int, cents: int) -> None:
    cache.incr(f"calls:{account}")
    unguarded_corrected.run(account, cents)


@harness.job
def calls_a_provider_and_sends(account: int, cents: int) -> None:
    cache.incr(f"calls:{account}")
    increments.delay(account, cents)


@harness.job
def calls_after_its_commit(session: Session, account: int, cents: int) -> None:
    event.listen(session, "after_commit", lambda _: cache.incr(f"calls:{account}"))
    credit(session, account, cents)


@harness.job(effects="external", time_limit=30)
def calls_a_bank(session: Session, account: int, cents: int) -> None:
    cache.incr(f"calls:{account}")
    credit(session, account, cents)


@harness.job
def sends_others(session: Session, account: int, cents: int) -> None:
    harness.enqueue(session, sends_a_plain_task, account=account, cents=cents // 2)
    harness.enqueue(session, charge.s(account, cents // 2).set(countdown=0.3))
    harness.enqueue(session, charge.s(account, 1).set(countdown=3600))
    harness.enqueue(session, delete_upload.s(account).set(queue="files"))


@harness.job(atomic=False)
def sends_a_plain_task(account: int, cents: int) -> None:
    untracked.delay(account, cents)


@harness.job
def sends_after_its_commit(job: Job, account: int, cents: int) -> None:
    job.commit()
    charge.delay(account, cents)


@harness.job
def loops(session: Session, account: int, passes: int) -> None:
    credit(session, account, 500)
    for _ in range(passes):
        session.execute(text("SELECT 1"))


@harness.job
def changes_its_path(session: Session, account: int, cents: int) -> None:
    if cache.incr("runs") <= 2:
        get_status(session, account)
    credit(session, account, cents)


@harness.job(bind=True, max_retries=None)
def retries_for_ever(self, session: Session, account: int, cents: int) -> None:
    try:
        credit(session, account, cents)
    except DBAPIError as error:
        raise self.retry(exc=error, max_retries=10_000) from error
