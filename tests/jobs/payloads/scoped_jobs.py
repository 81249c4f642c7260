"""A job whose argument kombu loads through the application's scoped session."""

from kombu.utils.json import register_type
from sqlalchemy import select, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from harness import Job, JobTask
from tests.rigs.apps.shop import load

LOADERS = []


class Model(DeclarativeBase):
    pass


class Entry(Model):
    __tablename__ = "ledger"
    id: Mapped[int] = mapped_column(primary_key=True)
    note: Mapped[str]


def define(shop):
    db = shop.scoped
    seen = set()

    class Removes(JobTask):
        def after_return(self, *_):
            db.remove()

    class Starts(Removes):
        def before_start(self, task_id, args, kwargs):
            args[0].note = "running"
            db.commit()

    class Detaches(Removes):
        def before_start(self, task_id, args, kwargs):
            db.remove()

    @shop.harness.app.task(name="attach", shared=False, base=Detaches, defer_commits=True)
    def attach(job: Job, entry, deadlock):
        db.add(entry)
        deadlock_once(job, deadlock)
        entry.note = "done"
        db.commit()

    def deadlock_once(job, deadlock):
        if deadlock and job.id not in seen:
            seen.add(job.id)
            db.execute(text("DO $$ BEGIN RAISE 'deadlock detected' USING errcode = '40P01'; END $$"))

    def finish(job: Job, entry, deadlock):
        entry.note += ", done"
        db.flush()
        deadlock_once(job, deadlock)
        db.commit()

    for name, base in ("finish", Starts), ("finish_unstarted", Removes):
        shop.harness.app.task(name=name, shared=False, base=base, defer_commits=True)(finish)
    LOADERS.append(lambda key: db.scalars(select(Entry).filter_by(id=key)).one())


define.is_scoped = True
if (app := load(define)) is not None:
    register_type(Entry, "entry", lambda entry: entry.id, LOADERS[-1])
