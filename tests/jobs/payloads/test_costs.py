"""Sending many models does little work for each."""

import cProfile

import pytest
from celery import Celery
from pydantic import BaseModel, field_validator

from harness import Harness


class Item(BaseModel):
    id: int
    name: str
    tags: list[str] = []
    note: str | None = None


@pytest.fixture
def harness():
    with Celery("costs", broker="memory://", set_as_current=False) as app:
        yield Harness(app, service="costs", database_url="postgresql://127.0.0.1:1/unused")


@pytest.mark.parametrize("given", [{"tags": ["a"], "note": "b"}, {}], ids=["set", "unset"])
def test_send_makes_few_calls_for_each_model(harness, given):
    @harness.job(name="store", shared=False)
    def store(items: list[Item]): ...

    items = [Item(id=number, name="x", **given) for number in range(1000)]
    store.delay(items[:1])
    with cProfile.Profile() as profile:
        store.delay(items)
    assert sum(entry.callcount for entry in profile.getstats()) / len(items) < 110


def test_send_reads_each_model_back_once(harness):
    validated = []

    class Counted(Item):
        @field_validator("id")
        @classmethod
        def note_id(cls, value):
            validated.append(value)
            return value

    @harness.job(name="store", shared=False)
    def store(items: list[Counted]): ...

    items = [Counted(id=number, name="x") for number in range(3)]
    validated.clear()
    store.delay(items)
    assert validated == [0, 1, 2]
