"""A hint means the same behind a `type` alias or a type parameter."""

from typing import Annotated

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Job

type Db = Session
type Call = Job
type Maybe[T] = T | None


def test_aliased_parameters_are_injected(job, notes):
    @job()
    def note(session: Db, call: Annotated[Call, "the job"], number: Maybe[int]):
        session.execute(text("INSERT INTO notes (key) VALUES (:key)"), {"key": f"{call.id} {number + 1}"})

    note.apply_async(["1"], task_id="aliased")
    assert notes() == {"aliased 2": None}


def test_quoted_hint_may_name_a_type_parameter(job):
    @job()
    def first[T](items: "list[T]"):
        return items[0]

    assert first.delay([1, 2]).get() == 1
