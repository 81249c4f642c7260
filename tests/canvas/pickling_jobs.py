"""The standard app, with jobs whose results are not JSON, and a serializer of the application's own."""

import json
from fractions import Fraction
from pathlib import Path
from typing import Any

from kombu import serialization
from sqlalchemy.orm import Session

from harness import Job
from harness.canvas import step
from tests.rigs.apps.standard import effect, harness

app = harness.app
serialization.register("lists", lambda value: json.dumps(value, default=list), json.loads, "application/x-lists")


@harness.job(name="divide")
def divide(session: Session, job: Job) -> Any:
    effect(session, job)
    return Fraction(1, 3)


@harness.job(name="show")
def show(session: Session, job: Job, value: Any = None) -> None:
    effect(session, job, repr(value))


class Query:
    """Like a Django queryset, this does its work when it is pickled."""

    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        Path(self.path).touch()
        return list, ()


@harness.job(name="query")
def query(path: str) -> Any:
    return Query(path)


@harness.job(name="export")
def export() -> Any:
    return {bytes(step.MAX_SERIALIZED_BYTES)}


@harness.job(name="select_ids")
def select_ids() -> Any:
    return {"ids": map(int, "123")}


@app.task(name="forward")
def forward(value):
    show.apply_async((value,), task_id="forwarded")
