"""A shop with the README's configuration. Run as a module, it is a web process whose first requests arrive together."""

import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from celery import Celery
from sqlalchemy import create_engine, event, make_url
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

from harness import Harness, Job, JobTask

url = make_url(os.environ["DATABASE_URL"])
engine = create_engine(url.set(drivername="postgresql+psycopg2"))
sessions = sessionmaker(engine)
scoped = scoped_session(sessions)
app = Celery("shop", broker="harness://")
app.conf.update(task_default_queue="shop", task_time_limit=300)
harness = Harness(app, sessions=sessions)


class Base(DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "ledger"
    id: Mapped[int] = mapped_column(primary_key=True)
    job_id: Mapped[str]
    note: Mapped[str]


@event.listens_for(sessions, "before_commit")
def audit(session):
    session.add_all([Entry(job_id=entry.job_id, note=f"audited {entry.note}") for entry in session.new])


class ClosesSession(JobTask):
    def after_return(self, *_):
        scoped.remove()


@app.task(base=JobTask, name="charge")
def charge(session: Session, job: Job, order: str, dies: bool = False) -> str:
    session.add(Entry(job_id=order, note="charge"))
    if dies:
        job.commit()
        os.kill(os.getpid(), signal.SIGKILL)
    return order


@app.task(base=ClosesSession, name="ship", bind=True, atomic=False)
def ship(self, order: str) -> None:
    if harness.once(scoped, "parcel"):
        if not self.request.retries:
            raise self.retry(exc=ConnectionError("the carrier is down"), countdown=0)
        scoped.add(Entry(job_id=order, note="parcel"))
    scoped.commit()


def place_order(order: str, dies: bool = False) -> None:
    with sessions.begin() as session:
        harness.enqueue(session, charge.s(order, dies) | ship.s())


def place_together(count: int) -> None:
    barrier = threading.Barrier(count)

    def request(number: int) -> None:
        barrier.wait()
        charge.apply_async([f"order-{number}"], link=ship.s())

    with ThreadPoolExecutor(count) as pool:
        list(pool.map(request, range(count)))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["together", count]:
            place_together(int(count))
        case ["dying", order]:
            place_order(order, dies=True)
