"""Tasks whose session outlives a failed attempt, because their base class closes it in `after_return`."""

import asyncio
import os
import threading

from celery import Celery, Task
from sqlalchemy import create_engine, make_url, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from sqlalchemy.pool import NullPool

from harness import Harness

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


def get_session(is_new=False, create=lambda: Session(engine)):
    if is_new or not sessions:
        sessions.append(create())
    return sessions[-1]


def call_service(task):
    if not task.request.retries:
        raise task.retry(exc=ConnectionError("the service is down"), countdown=0)


def define(function):
    """Define a function as a job and as a tracked task."""
    options = {"base": ClosesSession, "bind": True}
    harness.job(name=f"job.{function.__name__}", atomic=False, **options)(function)
    app.task(name=f"tracked.{function.__name__}", **options)(function)


@app.task(name="leave")
def leave(job_id: str, how: str) -> None:
    """Succeed, and leave a change for a later task to commit."""
    session = get_session()
    if how == "updated":
        session.info["row"] = row = session.scalars(select(Entry).filter_by(job_id=job_id)).one()
        row.note = "earlier"
        return
    session.add(Entry(job_id=job_id, note="earlier"))
    if how == "flushed":
        session.flush()


@app.task(name="commit")
def commit() -> None:
    get_session().commit()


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
