"""Jobs that edit the objects in their arguments and then meet a deadlock, and jobs that pass on an ORM row."""

import threading

from kombu.utils.json import register_type
from sqlalchemy import text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from harness import Job, JobTask
from tests.rigs.apps.shop import load, note


class Model(DeclarativeBase):
    pass


class Entry(Model):
    __tablename__ = "ledger"
    id: Mapped[int] = mapped_column(primary_key=True)
    job_id: Mapped[str]
    note: Mapped[str]


class Basket:
    tenant = None

    def __init__(self, *lines):
        self.lines = [*lines]


class Currency:
    """Its decoder returns a constant, which the application compares by identity."""


class Metres:
    pass


class Weight:
    pass


def refund(): ...


SERVICE = refund
EURO = Currency()
LOCK = threading.Lock()


def define(shop):
    seen = set()

    def job(function, name=None, **options):
        shop.harness.app.task(name=name or function.__name__, shared=False, **{"base": JobTask} | options)(function)

    class Edits(JobTask):
        def before_start(self, task_id, args, kwargs):
            order, edit = args
            if "dictionary" in edit:
                order["tenant"] = "acme"
                order["lock"] = LOCK
            if "replace" in edit:
                order["baskets"] = [Basket(*order["baskets"][0].lines)]
            if "keyword" in edit:
                kwargs["tenant"] = "acme"
            if "object" in edit:
                order["baskets"][0].tenant = "acme"
                order["baskets"][0].lock = LOCK

    def consume(session: Session, job: Job, order, edit):
        [basket] = order["baskets"]
        assert order.get("lock", LOCK) is getattr(basket, "lock", LOCK) is LOCK
        while basket.lines:
            note(session, job.id, f"{basket.lines.pop()} {order.get('tenant')} {basket.tenant}")
        if job.id not in seen:
            seen.add(job.id)
            session.execute(text("DO $$ BEGIN RAISE 'deadlock detected' USING errcode = '40P01'; END $$"))

    def convert(session: Session, job: Job, order, edit, tenant=None):
        note(session, job.id, f"{order['currency'] is EURO} {order.get('tenant', tenant)}")
        if job.id not in seen:
            seen.add(job.id)
            session.execute(text("DO $$ BEGIN RAISE 'deadlock detected' USING errcode = '40P01'; END $$"))

    class ReadsRow(JobTask):
        def on_success(self, retval, task_id, args, kwargs):
            with shop.sessions.begin() as session:
                note(session, f"hook-{task_id}", f"as {retval.note}")

    def place(session: Session, job: Job):
        session.add(entry := Entry(job_id=job.id, note="placed"))
        return entry

    def ship(session: Session, entry):
        with shop.sessions.begin() as other:
            other.execute(text("UPDATE ledger SET note = 'cancelled' WHERE note = 'placed'"))
        entry = session.merge(entry)
        note(session, entry.job_id, f"saw {entry.note}")

    def ship_first(session: Session, entries):
        ship(session, entries[0])

    def add_up():
        return {"total": 3}

    job(consume)
    job(consume, "consume_edited", base=Edits)
    job(convert, base=Edits)
    job(place, base=ReadsRow)
    job(ship, defer_commits=True)
    job(ship_first, defer_commits=True)
    job(add_up)

    @shop.harness.job(name="refund", shared=False)
    def refund(session: Session):
        SERVICE(session)


def register():
    register_type(Currency, "currency", lambda _: "EUR", lambda _: EURO)
    register_type(Basket, "basket", lambda basket: basket.lines, lambda lines: Basket(*lines))


if (app := load(define)) is not None:
    register()
    register_type((Metres, Weight), None, str)
    register_type(Metres | Weight, None, str)
