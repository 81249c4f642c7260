"""The tasks of the production soak, with the harness's default settings but for a shorter lease."""

import time
from dataclasses import dataclass
from typing import Any

from celery import Celery
from kombu import Queue
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import Session, sessionmaker

from harness import Harness, Job, Permanent, Policy, backoff

SERVICE = "production"
TABLES = """
    CREATE TABLE effects (id bigserial PRIMARY KEY, number int NOT NULL, key text, early bool, overlapped bool);
    CREATE INDEX ON effects (number);
    CREATE TABLE fanned (number int PRIMARY KEY)
"""
#: The advisory lock shows whether another job with the same `exclusive` name is in its transaction.
_EFFECT = text("""
    INSERT INTO effects (number, key, early, overlapped)
    VALUES (:number, :key, :early, NOT pg_try_advisory_xact_lock(hashtext(:exclusive)))
""")


@dataclass(frozen=True)
class Tasks:
    harness: Harness
    sessions: Any
    work: Any
    locked: Any
    fan_out: Any

    def close(self) -> None:
        self.harness.close()
        self.harness.app.close()
        self.sessions.kw["bind"].dispose()


def build_tasks(broker_url: str, database_url: str, lease: float = 30.0) -> Tasks:
    app = Celery(SERVICE, broker=broker_url, set_as_current=False)
    app.conf.update(
        task_default_queue="jobs",
        task_queues=[Queue(name, routing_key=name) for name in ("jobs", "bulk", "locked")],
        # In the busy queue, each waiter of a lock would wait for the whole backlog after its wake-up.
        task_routes={"leaf": {"queue": "bulk"}, "locked": {"queue": "locked"}},
        task_time_limit=120,
        broker_connection_retry_on_startup=True,
        broker_transport_options={"heartbeat_timeout": lease / 2, "unacked_mutex_expire": 5},
    )
    sessions = sessionmaker(create_engine(make_url(database_url).set(drivername="postgresql+psycopg2")))
    harness = Harness(app, database_url=database_url, sessions=sessions, lease=lease)
    quick = Policy(wait=backoff(base=0.5, cap=2), reason="the run is short")

    @harness.job(name="work", shared=False, policy=quick)
    def work(session: Session, job: Job, number: int, fails: str = "", key: str | None = None, due: float = 0) -> None:
        session.execute(_EFFECT, {"number": number, "key": key, "early": time.time() < due, "exclusive": key})
        if fails == "always":
            raise Permanent("this job can never succeed")
        if fails == "once" and job.attempt == 1:
            raise ValueError("the first attempt fails")

    @harness.job(name="locked", shared=False, policy=quick, lock="account:{account}")
    def locked(session: Session, number: int, account: int) -> None:
        session.execute(_EFFECT, {"number": number, "key": None, "early": False, "exclusive": f"account:{account}"})
        time.sleep(0.01)

    @app.task(name="leaf", shared=False, acks_late=True, reject_on_worker_lost=True)
    def leaf(number: int) -> None:
        with sessions.begin() as session:
            session.execute(text("INSERT INTO fanned VALUES (:number) ON CONFLICT DO NOTHING"), {"number": number})

    @harness.job(name="fan_out", shared=False, policy=quick, send_on_commit=True, time_limit=900)
    def fan_out(session: Session, number: int, leaves: int) -> None:
        session.execute(_EFFECT, {"number": number, "key": None, "early": False, "exclusive": None})
        for each in range(leaves):
            leaf.delay(each)

    return Tasks(harness, sessions, work, locked, fan_out)
