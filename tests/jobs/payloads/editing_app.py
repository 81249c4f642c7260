"""Two jobs whose validators convert a dictionary: in place, and on a copy. Each notes what it receives in `ledger`."""

import os
from datetime import date

from celery import Celery
from pydantic import BaseModel, model_validator
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness, Job


def convert(data):
    data["amount"] *= 100
    data["name"] = data.pop("full_name", None)
    return data


class Charge(BaseModel):
    amount: int
    name: str | None
    day: date


class EditedCharge(Charge):
    @model_validator(mode="before")
    @classmethod
    def to_cents(cls, data):
        return convert(data)


class CopiedCharge(Charge):
    @model_validator(mode="before")
    @classmethod
    def to_cents(cls, data):
        return convert(dict(data))


def build(broker, database):
    harness = Harness(Celery("editing", broker=broker, set_as_current=False), database_url=database)
    for name, model in {"in place": EditedCharge, "on a copy": CopiedCharge}.items():

        @harness.job(name=name, shared=False)
        def take(session: Session, job: Job, charge: model):
            values = {"id": job.id, "note": f"{charge.amount} {charge.name}"}
            session.execute(text("INSERT INTO ledger (job_id, note) VALUES (:id, :note)"), values)

    return harness


if os.environ.get("EDITING_WORKER"):
    app = build(os.environ["BROKER_URL"], os.environ["HARNESS_DATABASE_URL"]).app
    app.set_default()
