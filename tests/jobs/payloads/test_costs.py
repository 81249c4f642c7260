"""Sending many models does little work for each."""

import cProfile
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from itertools import count
from typing import Any

import pytest
from celery import Celery
from pydantic import BaseModel, ConfigDict, Field, PrivateAttr, TypeAdapter, field_validator

from harness import Harness
from harness.arguments import marks
from harness.arguments.models import find_unset
from harness.arguments.parts import Column
from harness.arguments.serialization import write_exactly, write_marked


class Item(BaseModel):
    id: int
    name: str
    tags: list[str] = []
    note: str | None = None


@pytest.fixture
def harness():
    with Celery("costs", broker="memory://", set_as_current=False) as app:
        yield Harness(app, service="costs", database_url="postgresql://127.0.0.1:1/unused")


class Cached(BaseModel):
    id: int
    _siblings: list[Any] = PrivateAttr([])


@dataclass
class Row:
    id: int


@dataclass(slots=True)
class Slotted:
    amount: Decimal


class Noted(BaseModel):
    id: int
    notes: dict[str, Any]
    currency: str = "EUR"


class Basket(BaseModel):
    item: Item


class Stage(Enum):
    new = "new"


class Staged(BaseModel):
    id: int
    stage: Stage = Stage.new
    last_stage: Stage = Stage.new


@pytest.mark.parametrize(
    "build",
    [
        pytest.param(lambda number: Item(id=number, name="x", tags=["a", "b"], note="b"), id="set"),
        pytest.param(lambda number: Item(id=number, name="x"), id="unset"),
        pytest.param(lambda number: Basket(item=Item(id=number, name="x", tags=[], note=None)), id="nested"),
        pytest.param(lambda number: Basket(item=Item(id=number, name="x")), id="nested and unset"),
        pytest.param(lambda number: Noted(id=number, notes={"tags": ["a"]}), id="any"),
        pytest.param(lambda number: Staged(id=number), id="unset enums"),
        pytest.param(Row, id="dataclass"),
        pytest.param(lambda number: Slotted(Decimal(number)), id="slots"),
    ],
)
def test_send_makes_few_calls_for_each_model(harness, build):
    items = [build(number) for number in range(1000)]

    @harness.job(name="store", shared=False)
    def store(items: list[type(items[0])]): ...

    store.delay(items[:1])
    with cProfile.Profile() as profile:
        store.delay(items)
    assert sum(entry.callcount for entry in profile.getstats()) / len(items) < 30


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


def test_changed_private_attribute_in_a_long_list_is_found():
    adapter = TypeAdapter(list[Cached])
    items = [Cached(id=number) for number in range(1000)]
    assert write_exactly(adapter, items) == [{"id": number} for number in range(1000)]
    items[700]._siblings = items
    assert write_exactly(adapter, items) is items


def test_changed_excluded_field_in_a_long_list_is_found():
    class Hidden(BaseModel):
        id: int
        secret: str = Field("", exclude=True)

    adapter = TypeAdapter(list[Hidden])
    items = [Hidden(id=number) for number in range(100)]
    assert write_exactly(adapter, items) == [{"id": number} for number in range(100)]
    items[70].secret = "changed"
    assert write_exactly(adapter, items) is items


def test_models_that_all_refer_to_their_list_have_no_marks():
    items = [Varied() for _ in range(1000)]
    for item in items:
        item.anything = items
    assert find_unset(items) == {}


class Colour(Enum):
    red = "red"


class Varied(BaseModel):
    model_config = ConfigDict(extra="allow", populate_by_name=True)
    number: int = Field(default_factory=count().__next__)
    size: float = Field(1, alias="Size")
    colour: Colour = Colour.red
    price: float | Decimal = 0.0
    anything: Any = None


@pytest.mark.parametrize(
    "given",
    [
        {},
        {"number": 1},
        {"price": Decimal("1.5")},
        {"size": 2.0, "anything": [{"a": [1]}]},
        {"extra": 1},
    ],
    ids=str,
)
def test_model_in_a_long_list_is_written_as_it_is_alone(given):
    items = [Varied(**(given if number % 3 else {"colour": "red"})) for number in range(20)]
    adapter = TypeAdapter(list[Varied])
    together = write_marked(adapter, items)
    alone = marks.join(marks.split(write_marked(adapter, [item]))[0] for item in items)
    assert together == alone
    assert marks.get_marks(together)["parts"] == marks.get_marks(alone)["parts"]


def test_set_and_unset_field_deep_in_a_long_list_are_found():
    class Order(BaseModel):
        items: list[Item] = []
        sizes: set[int] | None = None

    orders = [Order(items=[], sizes=None) for _ in range(20)]
    adapter = TypeAdapter(list[Order])
    assert write_marked(adapter, [*orders, Order(items=[], sizes={8, 1})])[20]["sizes"] == [1, 8]
    written = write_marked(adapter, [*orders, Order(items=[Item(id=1, name="x", tags=[])], sizes=None)])
    assert marks.get_marks(written)["parts"]["20"]["parts"]["items"]["parts"]["0"]["unset"] == ["note"]


@pytest.mark.parametrize("received", [{"a": [1.0], "b": 2}, {"a": [True], "b": 2}, {"b": 2, "a": [1]}], ids=str)
def test_equal_json_with_another_type_or_order_is_not_identical(received):
    column = Column.of(Noted(id=1, notes={"a": [1], "b": 2}))
    assert column.is_identical([Noted(id=1, notes={"a": [1], "b": 2})])
    assert not column.is_identical([Noted(id=1, notes=received)])
