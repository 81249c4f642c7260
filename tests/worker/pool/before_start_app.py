"""Jobs whose `before_start` rejects them, or needs the database."""

from celery.exceptions import MaxRetriesExceededError
from sqlalchemy import select, text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from harness import Job, JobTask, Permanent, Policy, backoff
from tests.rigs.apps.shop import load, note


class Model(DeclarativeBase):
    pass


class Entry(Model):
    __tablename__ = "ledger"
    id: Mapped[int] = mapped_column(primary_key=True)
    job_id: Mapped[str]


def define(shop):
    class Reports(JobTask):
        def on_success(self, retval, task_id, args, kwargs):
            with shop.sessions.begin() as session:
                note(session, task_id, "on_success")

    class SkipsFinished(Reports):
        def before_start(self, task_id, args, kwargs):
            with shop.sessions() as session:
                if session.scalar(select(Entry).filter_by(job_id=task_id)):
                    raise Permanent("finished")

    class FailsOnce(Reports):
        def before_start(self, task_id, args, kwargs):
            if not self.request.retries:
                raise self.retry(exc=PermissionError("no such tenant"), countdown=0)

    class Forbids(Reports):
        def before_start(self, task_id, args, kwargs):
            raise Permanent("no such tenant")

    class StartsOnce(Reports):
        def before_start(self, task_id, args, kwargs):
            with shop.sessions() as session:
                session.execute(text("INSERT INTO started VALUES (:id)"), {"id": task_id})
                session.commit()

    class WaitsTwice(Reports):
        def before_start(self, task_id, args, kwargs):
            [how] = args
            try:
                raise self.retry(exc=PermissionError() if how == "exc" else None, countdown=0, max_retries=2)
            except MaxRetriesExceededError as error:
                if how == "replace":
                    raise LookupError("no such tenant") from error
                if how != "catch":
                    raise

    class ReadsDatabase(Reports):
        def before_start(self, task_id, args, kwargs):
            with shop.sessions() as session:
                session.execute(text("SELECT 1"))

    class LoadsRow(JobTask):
        def before_start(self, task_id, args, kwargs):
            self.session = shop.sessions()
            self.session.add(entry := Entry(job_id=task_id))
            self.session.commit()
            self.entry = entry

    def work(session: Session, job: Job):
        note(session, job.id, f"attempt {job.attempt}")

    def work_later(session: Session, job: Job):
        if job.attempt == 1:
            raise ConnectionError
        work(session, job)

    def waits_twice(session: Session, job: Job, how: str):
        work(session, job)

    def reads_row(self):
        return self.entry.id

    soon = backoff(base=0.05, cap=0.1)
    policy = Policy(wait=soon, not_ready_wait=soon, reason="tests")
    task = shop.harness.app.task
    task(name="skips_finished", base=SkipsFinished, shared=False)(work)
    task(name="fails_once", base=FailsOnce, policy=policy, shared=False)(work)
    task(name="forbidden", base=Forbids, shared=False)(work)
    task(name="starts_once_and_fails", base=StartsOnce, policy=policy, shared=False)(work_later)
    task(name="reads_database", base=ReadsDatabase, policy=policy, retry=(), shared=False)(work)
    task(name="waits_twice", base=WaitsTwice, policy=policy, shared=False)(waits_twice)
    task(name="reads_row", base=LoadsRow, bind=True, shared=False)(reads_row)


app = load(define)
