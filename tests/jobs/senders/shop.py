"""A shop whose jobs record what they have seen of an order. Workers and senders build the same app."""

import json
import os
import time
from typing import Annotated

from celery import Celery, group
from pydantic import AfterValidator
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker
from tenacity import stop_after_attempt

from harness import Batch, Harness, Job, JobTask, Limit, Policy

TABLES = """
    CREATE TABLE IF NOT EXISTS orders (id text PRIMARY KEY, address text NOT NULL);
    CREATE TABLE IF NOT EXISTS seen (id text, address text, attempt int, at timestamptz DEFAULT clock_timestamp())
"""
SEE = text("INSERT INTO seen VALUES (:id, (SELECT address FROM orders WHERE id = :id), :attempt) RETURNING address")


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[str] = mapped_column(primary_key=True)
    address: Mapped[str]


def with_driver(url, driver):
    return make_url(url).set(drivername=f"postgresql+{driver}")


def build(url, broker, backend=None, **settings):
    engine = create_engine(with_driver(url, "psycopg2"), isolation_level=os.environ.get("ISOLATION"))
    sessions = sessionmaker(engine)
    app = Celery("shop", broker=broker, backend=backend, set_as_current=False)
    app.conf.update(task_default_queue="shop", task_time_limit=300)
    harness = Harness(
        app, **{"sender_wait": 120} | (settings if "database" in settings else {"sessions": sessions} | settings)
    )
    app.engine = engine

    def see(session, order_id, attempt=1):
        return session.scalar(SEE, {"id": order_id, "attempt": attempt})

    def see_apart(order_id):
        with sessions.begin() as session:
            return see(session, order_id)

    def require_order(order_id):
        with engine.connect() as connection:
            if not connection.scalar(text("SELECT true FROM orders WHERE id = :id"), {"id": order_id}):
                raise ValueError("there is no such order")
        return order_id

    class WithHook(JobTask):
        def before_start(self, task_id, args, kwargs):
            see_apart(*args)

    def define(name, **options):
        @harness.job(name=name, shared=False, **options)
        def ship(session: Session, job: Job, order_id: str):
            return see(session, order_id, job.attempt)

    define("ship")
    define("status", status=True)
    define("lock", lock="order:{order_id}")
    define("limit", limits=Limit("ship", concurrency=2))
    define("external", effects="external", time_limit=60)
    define("unique", unique="{order_id}")
    define("together", together=10)

    @harness.job(name="batch", shared=False)
    def batch(session: Session, order_id: Batch[str]):
        for each in order_id:
            see(session, each)

    @harness.job(name="non_atomic", shared=False, atomic=False)
    def non_atomic(order_id: str):
        see_apart(order_id)

    @harness.job(name="validated", shared=False)
    def validated(session: Session, order_id: Annotated[str, AfterValidator(require_order)]):
        see(session, order_id)

    @harness.job(name="hook", shared=False, base=WithHook)
    def hook(order_id: str):
        pass

    @app.task(name="plain", shared=False)
    def plain(order_id):
        return see_apart(order_id)

    @app.task(name="nothing", shared=False)
    def nothing():
        pass

    @app.task(name="plain_sender", shared=False)
    def plain_sender(order_id):
        with sessions.begin() as session:
            session.add(Order(id=order_id, address="new"))
            app.tasks["ship"].apply_async([order_id], task_id=order_id)
            with engine.connect() as connection:
                connection.execute(text("SELECT pg_advisory_xact_lock(1)"))  # the test decides when it commits

    @harness.job(name="gets", shared=False)
    def gets(how: str):
        ship = app.tasks["ship"]
        results = {
            "delay": lambda: ship.delay(how),
            "enqueue": lambda: app.AsyncResult(harness.enqueue(ship.s(how)).job_id),
            "chain": lambda: (nothing.si() | ship.si(how)).delay(),
            "group": lambda: group([ship.s(how), nothing.s()]).delay(),
        }
        results[how]().get(disable_sync_subtasks=False)

    @harness.job(name="gets_after_checkpoint", shared=False)
    def gets_after_checkpoint(job: Job):
        result = nothing.delay()
        job.checkpoint("sent")
        nothing.delay()
        result.get(disable_sync_subtasks=False)

    @harness.job(name="polls", shared=False, policy=Policy(stop=stop_after_attempt(1), reason="tests"))
    def polls():
        result = nothing.delay()
        while not result.ready():
            time.sleep(0.1)

    return harness


def __getattr__(name):
    """Build the app for `celery -A`."""
    if name != "app":
        raise AttributeError(name)
    env = os.environ
    settings = json.loads(env["TEST_SETTINGS"])
    globals()["app"] = app = build(env["HARNESS_DATABASE_URL"], env["BROKER_URL"], env.get("BACKEND"), **settings).app
    app.set_default()
    return app
