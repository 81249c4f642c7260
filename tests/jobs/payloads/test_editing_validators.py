"""For each kind of edit and validator, a worker reads from a message what validating the dictionary once gives."""

import threading
from contextlib import closing
from datetime import date
from uuid import UUID, uuid4

import pytest
from celery import Celery
from pydantic import BaseModel, Field, PrivateAttr, TypeAdapter, model_validator

from harness import Harness
from harness.brokers.messages import decode_arguments
from harness.jobs.send.entry import NO_OPTIONS, make_entry
from tests.jobs.payloads.editing import EDITS, add_tenant, as_tenant, build_data, build_shapes, scale


@pytest.fixture
def define():
    app = Celery(broker="memory://", set_as_current=False)
    with closing(Harness(app, database_url="postgresql:///unused")) as harness:

        def define(hint):
            def handler(value: hint): ...

            return harness.job(name=uuid4().hex, shared=False)(handler)

        yield define


def read_row(job, value):
    """Return the arguments in the row that `enqueue` builds."""
    with as_tenant("sender"):
        return decode_arguments(job.app, make_entry(job, (value,), {}, NO_OPTIONS).arrival.message)


@pytest.mark.parametrize("day", ["2026-03-01", date(2026, 3, 1)], ids=["json", "typed"])
@pytest.mark.parametrize("edit", EDITS)
def test_worker_gets_the_value_of_a_single_validation(define, edit, day):
    found, wanted = {}, {}
    for name, (hint, shape) in build_shapes(edit).items():
        job = define(hint)
        with as_tenant("sender"):
            wanted[name] = TypeAdapter(hint).validate_python(shape(build_data(day)))
        found[name] = job.signature_of_handler.validate(*read_row(job, shape(build_data(day))))[0][0]
    assert found == wanted


class Scaled(BaseModel):
    amount: int

    @model_validator(mode="before")
    @classmethod
    def to_cents(cls, data):
        scale(data)
        return data


class EqualById(Scaled):
    def __eq__(self, other):
        return True


class Uncopyable(Scaled):
    _lock = PrivateAttr(default_factory=threading.Lock)


class Excluded(Scaled):
    amount: int = Field(exclude=True)
    id: UUID = Field(default_factory=uuid4)


@pytest.mark.parametrize("model", [EqualById, Uncopyable, Excluded])
def test_edit_is_undone_however_the_model_compares_and_copies(define, model):
    assert read_row(define(model), {"amount": 5})[0] == [{"amount": 5}]


class DatedEqualById(EqualById):
    day: date


def test_model_that_ignores_the_edited_field_in_comparisons_is_converted_once(define):
    job = define(DatedEqualById)
    args, _ = job.signature_of_handler.validate(*read_row(job, {"amount": 5, "day": date(2026, 3, 1)}))
    assert args[0].amount == 500


def test_edit_that_gives_the_same_result_twice_is_sent_without_a_warning(define, caplog):
    args, _ = read_row(define(build_shapes(add_tenant)["before"][0]), build_data())
    assert args == [build_data(tenant="sender")]
    assert not caplog.messages
