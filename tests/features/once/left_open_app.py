"""Tasks whose session outlives a failed attempt, because their base class closes it in `after_return`."""

import asyncio
import os
import threading
from unittest import mock

from celery import Celery, Task
from sqlalchemy import create_engine, event, insert, make_url, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from sqlalchemy.pool import NullPool

from harness import Harness, Permanent

url = make_url(os.environ["HARNESS_DATABASE_URL"])
engine = create_engine(url.set(drivername="postgresql+psycopg2"))
app = Celery("tests", broker=os.environ["BROKER_URL"])
app.conf.update(task_default_queue="jobs", task_time_limit=120)
harness = Harness(app, track=["*"], relay_poll=0.1)
#: The worker has one pool process. The last session is the current one.
sessions = []


class Base(DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "ledger"
    id: Mapped[int] = mapped_column(primary_key=True)
    job_id: Mapped[str]
    note: Mapped[str]


class ClosesSession(Task):
    def after_return(self, *_):
        while sessions:
            if isinstance(session := sessions.pop(), Session):
                session.close()


class Listening(Session):
    """Its listeners keep a queue and a revision for each transaction, as an outbox and SQLAlchemy-Continuum do."""


@event.listens_for(Listening, "before_flush")
def create_revision(session, *_):
    if "revision" not in session.info:
        session.info["revision"] = Entry(job_id="revision", note="revision")
        session.add(session.info["revision"])


@event.listens_for(Listening, "after_flush")
def read_revision(session, _):
    assert session.info["revision"].id


@event.listens_for(Listening, "before_commit")
def write_queue(session):
    session.add_all(Entry(job_id=job_id, note="queued") for job_id in session.info.pop("queue", ()))


@event.listens_for(Listening, "after_commit")
@event.listens_for(Listening, "after_rollback")
def forget(session):
    session.info.clear()


def get_session(is_new=False, create=lambda: Session(engine)):
    if is_new or not sessions:
        sessions.append(create())
    return sessions[-1]


def call_service(task):
    if not task.request.retries:
        raise task.retry(exc=ConnectionError("the service is down"), countdown=0)


def define(function, base=ClosesSession):
    """Define a function as a job and as a tracked task."""
    options = {"base": base, "bind": True}
    harness.job(name=f"job.{function.__name__}", atomic=False, **options)(function)
    app.task(name=f"tracked.{function.__name__}", **options)(function)


@app.task(name="leave")
def leave(job_id: str, how: str, listens: bool = False) -> None:
    """Succeed, and leave a change for a later task to commit."""
    session = get_session(listens, lambda: (Listening if listens else Session)(engine))
    if how == "read":
        session.execute(text("SELECT 1"))
        return
    if how == "updated":
        session.info["row"] = row = session.scalars(select(Entry).filter_by(job_id=job_id)).one()
        row.note = "earlier"
        return
    session.add(Entry(job_id=job_id, note="earlier"))
    if how == "flushed":
        session.flush()


@app.task(name="commit")
def commit() -> None:
    with sessions.pop() as session:
        session.commit()


@define
def step(self, is_new: bool = False, reads: bool = False, nested: bool = False) -> None:
    session = get_session(is_new)
    if reads:
        session.execute(text("SELECT 1"))
    if nested:
        session.begin_nested()
    if harness.once(session, "step"):
        session.add(Entry(job_id=self.request.id, note="flushed"))
        session.flush()
        session.add(Entry(job_id=self.request.id, note="pending"))
        call_service(self)
        session.add(Entry(job_id=self.request.id, note="last"))
    session.commit()


def find_order(session, job_id):
    return session.scalars(select(Entry).filter_by(job_id=job_id).order_by(Entry.id)).first()


@define
def whole_step(self, before: str = "", on_connection: bool = False, listens: bool = False) -> None:
    """Fail after the step, with its write still pending."""
    session, job_id = get_session(create=lambda: (Listening if listens else Session)(engine)), self.request.id
    if before == "read":
        session.execute(text("SELECT 1"))
    elif before:
        find_order(session, job_id).note += " paid"
    if before == "flush":
        session.flush()
    if harness.once(session.connection() if on_connection else session, "step"):
        session.add(Entry(job_id=job_id, note="charge"))
        if listens:
            session.info.setdefault("queue", []).append(job_id)
            session.flush()
    call_service(self)
    session.commit()


@define
def nested_after_write(self, fails_inside: bool) -> None:
    session = get_session(is_new=True)
    session.execute(insert(Entry).values(job_id=self.request.id, note="log"))
    with session.begin_nested():
        if harness.once(session, "step"):
            session.add(Entry(job_id=self.request.id, note="charge"))
        if fails_inside:
            call_service(self)
    call_service(self)
    session.commit()


@define
def step_before_other_commit(self) -> None:
    """Begin the retry with a commit, as another task that ran in between would."""
    session = get_session()
    session.commit()
    find_order(session, self.request.id).note += " paid"
    if harness.once(session, "step"):
        call_service(self)
        session.add(Entry(job_id=self.request.id, note="charge"))
    session.commit()


@app.task(name="bare_connection", bind=True)
def bare_connection(self):
    if not hasattr(self, "connection"):
        self.connection = engine.connect()
    note = insert(Entry).values(job_id=self.request.id)
    if not self.request.retries:
        self.connection.execute(note.values(note="earlier"))
    if harness.once(self.connection, "step"):
        self.connection.execute(note.values(note="charge"))
        call_service(self)
    self.connection.commit()


@app.task(name="commits_first", bind=True)
def commits_first(self):
    """Begin the retry with a commit, as another task that ran in between would."""
    if self.request.retries:
        get_session().commit()
    hook_commits(self, is_whole=False)
    sessions.pop().close()


@app.task(name="django_without_autocommit", bind=True)
def django_without_autocommit(self):
    """Without Celery's Django fixup, nothing closes the connection between two attempts."""
    from django.conf import settings
    from django.db import connection

    if not settings.configured:
        database = {"NAME": url.database, "USER": url.username, "PASSWORD": url.password, "AUTOCOMMIT": False}
        server = {"ENGINE": "django.db.backends.postgresql", "HOST": url.host, "PORT": url.port}
        settings.configure(DATABASES={"default": database | server})
    if harness.once(connection, "step"):
        call_service(self)
        connection.cursor().execute("INSERT INTO ledger (job_id, note) VALUES (%s, 'charge')", [self.request.id])
    connection.commit()


class MarksFailure(ClosesSession):
    def on_failure(self, *_):
        get_session().rollback()
        self.order.note = "failed"
        get_session().commit()


class CommitsOnRetry(ClosesSession):
    def on_retry(self, *_):
        get_session().commit()


class RollsBackOnRetry(ClosesSession):
    def on_retry(self, *_):
        get_session().rollback()
        get_session().commit()


def declined(self) -> None:
    session = get_session()
    session.execute(text("SELECT 1"))
    if harness.once(session, "step"):
        self.order = find_order(session, self.request.id)
        raise Permanent("declined")


def hook_commits(self, is_whole: bool) -> None:
    session = get_session()
    if harness.once(session, "step"):
        if not is_whole:
            call_service(self)
        session.add(Entry(job_id=self.request.id, note="charge"))
    call_service(self)
    session.commit()


def hook_rolls_back(self) -> None:
    hook_commits(self, is_whole=False)


define(declined, MarksFailure)
define(hook_commits, CommitsOnRetry)
define(hook_rolls_back, RollsBackOnRetry)


@app.task(name="count_scans")
def count_scans(job_id):
    """Note how often 20 steps have listed the session's objects."""
    with Session(engine) as session:
        with mock.patch.object(session.identity_map, "keys", wraps=session.identity_map.keys) as keys:
            for number in range(20):
                session.execute(insert(Entry).values(job_id="scans", note="log"))
                harness.once(session, f"step:{number}")
                session.commit()
        session.add(Entry(job_id=job_id, note=str(keys.call_count)))
        session.commit()


@app.task(name="step_among_updates", bind=True)
def step_among_updates(self) -> None:
    if harness.once(get_session(), "step"):
        call_service(self)


@define
def step_in_thread(self) -> None:
    session = get_session()
    job_id = self.request.id

    def perform():
        if harness.once(session, "step", job_id=job_id):
            session.add(Entry(job_id=job_id, note=f"attempt {retries}"))

    retries = self.request.retries
    thread = threading.Thread(target=perform)
    thread.start()
    thread.join()
    call_service(self)
    session.commit()


async def perform_async(task, driver, is_new):
    bind = create_async_engine(url.set(drivername=f"postgresql+{driver}"), poolclass=NullPool)
    session = get_session(is_new, lambda: AsyncSession(bind))
    await session.execute(insert(Entry).values(job_id=task.request.id, note="log"))
    if await harness.once(session, "step"):
        session.add(Entry(job_id=task.request.id, note="flushed"))
        await session.flush()
        call_service(task)
        session.add(Entry(job_id=task.request.id, note="last"))
    await session.commit()


@harness.job(name="async_job", atomic=False, base=ClosesSession, bind=True)
async def async_job(self, driver: str, is_new: bool) -> None:
    await perform_async(self, driver, is_new)


@app.task(name="kept_loop", base=ClosesSession, bind=True)
def kept_loop(self, driver, is_new):
    if not hasattr(self, "loop"):
        self.loop = asyncio.new_event_loop()
    self.loop.run_until_complete(perform_async(self, driver, is_new))


@app.task(name="closed_loop", base=ClosesSession, bind=True)
def closed_loop(self, driver, is_new):
    asyncio.run(perform_async(self, driver, is_new))
