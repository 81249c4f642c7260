"""Jobs whose results the fence cannot store."""

from collections.abc import Iterable
from fractions import Fraction
from json import dumps, loads

from kombu.serialization import register
from kombu.utils.json import register_type
from sqlalchemy import event, text
from sqlalchemy.orm import Session

from harness import Job
from tests.rigs.apps.shop import load, note

register("listing", lambda value: dumps(value, default=list), loads, "application/x-listing", "utf-8")

CONNECTION_NAME = "shop's 100% :x \\"


class Basket:
    def __init__(self, *lines):
        self.lines = [*lines]


class Countdown:
    """An iterator that kombu's JSON can encode."""

    def __init__(self):
        self.left = iter((2, 1))

    def __iter__(self):
        return self

    def __next__(self):
        return next(self.left)


def define(shop):
    job = shop.harness.job
    seen = set()

    @job(name="consume", shared=False)
    def consume(session: Session, job: Job, basket, options):
        while basket.lines:
            note(session, job.id, basket.lines.pop())
        if job.id not in seen:
            seen.add(job.id)
            session.execute(text("DO $$ BEGIN RAISE 'deadlock detected' USING errcode = '40P01'; END $$"))

    @job(name="count_down", shared=False)
    def count_down():
        return {"numbers": Countdown()}

    @job(name="divide", shared=False)
    def divide(session: Session, job: Job):
        note(session, job.id, "divided")
        return Fraction(1, 3)

    @job(name="raise_after_commit", shared=False)
    def raise_after_commit(job: Job):
        job.commit()
        raise RuntimeError("too late")

    @job(name="work_after_commit", shared=False)
    def work_after_commit(session: Session, job: Job, ending=None):
        job.commit()
        if ending == "isolation":
            session.execute(text("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"))
        elif ending:
            getattr(session, ending)()
        session.execute(text("SELECT pg_advisory_xact_lock(4711)"))
        return 7

    @event.listens_for(shop.sessions.kw["bind"], "do_connect")
    def name_connection(dialect, record, args, parameters):
        parameters["application_name"] = CONNECTION_NAME

    @job(name="tally", shared=False)
    def tally():
        return {"numbers": map(abs, range(3))}

    @job(name="tally_with_hint", shared=False)
    def tally_with_hint() -> dict[str, Iterable[int]]:
        return {"numbers": map(abs, range(3))}

    @job(name="show", shared=False)
    def show(session: Session, job: Job, value=None):
        note(session, job.id, repr(value))


if (app := load(define)) is not None:
    register_type(Countdown, None, list)
