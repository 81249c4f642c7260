"""The test app, with a job whose result is not JSON."""

from fractions import Fraction

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Job
from tests.rigs.apps.standard import app, harness

__all__ = ["app"]


@harness.job(name="divide")
def divide():
    return Fraction(1, 3)


@harness.job(name="show")
def show(session: Session, job: Job, value=None):
    session.execute(text("INSERT INTO ledger (job_id, note) VALUES (:id, :note)"), {"id": job.id, "note": repr(value)})
