"""Arguments round-trip through JSON and serialize identically in every process."""

import dataclasses
import json
from collections import deque
from collections.abc import Iterable, Sequence
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Address
from typing import Annotated, Any, Literal, Unpack
from uuid import UUID

import pytest
from kombu.utils import json as kombu_json
from pydantic import (
    AfterValidator,
    AnyUrl,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    Json,
    PlainSerializer,
    PrivateAttr,
    RootModel,
    SecretStr,
    TypeAdapter,
    computed_field,
)
from typing_extensions import TypedDict

from harness.arguments.digest import arguments_match
from harness.arguments.message import digest
from harness.arguments.serialization import write
from harness.arguments.validation import Signature

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
ID = UUID(int=7)


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"
    lives: int = 9


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"
    born: datetime


class Strict(BaseModel):
    model_config = ConfigDict(strict=True, extra="forbid")
    id: UUID
    at: datetime
    ids: set[UUID] = set()
    pet: Annotated[Cat | Dog, Field(discriminator="kind")] = Cat()

    @computed_field  # type: ignore[prop-decorator]
    @property
    def twice(self) -> int:
        return 2


class Aliased(BaseModel):
    a: int = Field(validation_alias="first")
    b: int = Field(serialization_alias="second")
    parsed: Json[list[int]] = [1]


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    size: float = 1.0
    _seen: int = PrivateAttr(default=0)


class Colour(Enum):
    RED = 1


class Event(BaseModel):
    """One field needs kombu's typed JSON, and the others need pydantic's."""

    payload: dict[str, Any]
    colours: set[Colour]
    wait: timedelta
    raw: bytes


class Tags(RootModel[set[str]]):
    pass


class Money:
    """An application class without `__eq__`."""

    def __init__(self, cents: int) -> None:
        self.cents = cents


AsCents = Annotated[
    Any,
    BeforeValidator(lambda value: value if isinstance(value, Money) else Money(value)),
    PlainSerializer(lambda money: money.cents),
]


@dataclasses.dataclass
class Tree:
    tags: set[str]
    inner: "list[Tree]" = dataclasses.field(default_factory=list)


class Movie(TypedDict):
    year: int
    seen: set[int]


EQUAL: list[tuple[Any, Any]] = [
    (Strict, Strict(id=ID, at=NOON, ids={ID, UUID(int=1)}, pet=Dog(born=NOON))),
    (Aliased, Aliased(first=1, b=2, parsed="[3]")),  # type: ignore[call-arg, arg-type]
    (Open, Open(size=2, more="x")),  # type: ignore[call-arg]
    (Event, Event(payload={"at": [NOON]}, colours={Colour.RED}, wait=timedelta(1), raw=b"\xff")),
    (dict[date, Event], {NOON.date(): Event(payload={"id": ID}, colours=set(), wait=timedelta(1), raw=b"")}),
    (list[Cat | Dog], [Cat(), Dog(born=NOON)]),
    (dict[UUID, Cat], {ID: Cat(lives=1)}),
    (Tags, Tags({"a", "b"})),
    (Tree, Tree({"b", "a"}, [Tree({"c"})])),
    (Movie, {"year": 1, "seen": {3, 1}}),
    (frozenset[frozenset[str]], frozenset((frozenset("ab"), frozenset("c")))),
    (deque[int], deque([3, 1])),
    (timedelta | None, timedelta(days=-1, microseconds=1)),
    (datetime, NOON.astimezone()),
    (Decimal, Decimal("1.10")),
    (IPv4Address, IPv4Address("127.0.0.1")),
    (AnyUrl, AnyUrl("https://example.org/a")),
    (bytes, b"text"),
]


@pytest.mark.parametrize(("hint", "value"), EQUAL, ids=[str(hint) for hint, _ in EQUAL])
def test_value_round_trips_through_json(hint: Any, value: Any) -> None:
    def handler(value) -> None: ...  # type: ignore[no-untyped-def]

    handler.__annotations__ = {"value": hint}
    signature = Signature.of(handler, {})
    args, _ = signature.write((value,), {})
    (back,), _ = signature.validate(kombu_json.loads(kombu_json.dumps(args)), {})
    assert back == value


def test_object_without_eq_is_compared_by_attributes() -> None:
    assert write(TypeAdapter(Sequence[Cat]), (Cat(),)) == [{"kind": "cat", "lives": 9}], "a tuple is a list"
    assert write(TypeAdapter(AsCents), Money(3)) == 3
    written = write(TypeAdapter(Open), Open(size=float("nan")))
    assert written["size"] != written["size"]


STAYS: dict[str, tuple[Any, Any]] = {
    "a time for anything": (Any, NOON),
    "a set for anything": (Any, {1, 2}),
    "bytes that are no text": (bytes, b"\xff"),
    "a time where a text will do": (str | datetime, NOON),
    "a key that JSON makes a text of": (dict[Colour, datetime | str], {Colour.RED: NOON}),
    "a secret": (SecretStr, SecretStr("x")),
    "another class": (Cat, Dog(born=NOON)),
    "what does not fit": (int, Decimal("1.5")),
    "a time that is not declared": (Open, Open(at=NOON)),  # type: ignore[call-arg]
    "checked twice, and other": (Annotated[Decimal, AfterValidator(lambda value: value * 2)], Decimal(1)),
}


@pytest.mark.parametrize("name", STAYS)
def test_value_that_cannot_round_trip_is_unchanged(name: str) -> None:
    """Such values are left to the message's serializer."""
    hint, value = STAYS[name]
    written = write(TypeAdapter(hint), value)
    assert written is value or written == {"size": 1.0, "at": NOON}


def test_equal_sets_serialize_identically() -> None:
    """Set order depends on insertion order and, for strings, on the process."""
    assert list({0, 8}) != list({8, 0}), "this test needs two sets that differ in their order"
    for hint, one, other in (
        (set[int], {0, 8}, {8, 0}),
        (list[int], {0, 8}, {8, 0}),
        (Movie, {"year": 1, "seen": {0, 8}}, {"year": 1, "seen": {8, 0}}),
        (str | set[int], {0, 8}, {8, 0}),
        (Strict, *(Strict(id=ID, at=NOON, ids={UUID(int=n) for n in several}) for several in ((0, 8), (8, 0)))),
    ):
        adapter = TypeAdapter[Any](hint)
        assert json.dumps(write(adapter, one)) == json.dumps(write(adapter, other)), hint


def test_each_argument_uses_its_own_annotation() -> None:
    def handler(a: UUID, /, b: Cat, *rest: timedelta, c: set[int], **more: Unpack[Movie]) -> None: ...

    signature = Signature.of(handler, {})
    second = timedelta(seconds=1)
    args, kwargs = signature.write((ID, Cat(), second, second), {"c": {1}, "year": 1, "seen": {2}, "other": {3}})
    assert args == (str(ID), {"kind": "cat", "lives": 9}, "PT1S", "PT1S")
    assert kwargs == {"c": [1], "year": 1, "seen": [2], "other": {3}}
    assert signature.write((Cat(), second), {}, first=1) == (({"kind": "cat", "lives": 9}, "PT1S"), {})


def test_iterator_is_read_once() -> None:
    def handler(numbers: list[int], more: Iterable[int] = ()) -> None: ...

    assert Signature.of(handler, {}).write(((n for n in (3, 1)),), {}) == (([3, 1],), {})


def test_equivalent_serialized_forms_match_digest() -> None:
    def handler(at: datetime, pet: Cat | None = None, wait: timedelta = timedelta(seconds=1)) -> None: ...

    signature = Signature.of(handler, {})
    forms: list[dict[str, Any]] = [
        {"at": "2026-03-01T12:00:00Z", "pet": {"kind": "cat", "lives": 9}},
        {"at": "2026-03-01T12:00:00+00:00", "pet": {"kind": "cat", "lives": 9}, "wait": "PT1S"},
        {"at": NOON, "pet": {"kind": "cat", "lives": 9}, "wait": timedelta(seconds=1)},  # as earlier releases sent it
    ]
    known = digest((), signature.write((), {"at": NOON, "pet": Cat()})[1])
    assert known == digest((), forms[0])
    for form in forms:
        assert arguments_match(known, signature, (), form), form
    for old in (forms[2], {"at": NOON}):
        now = {name: value for name, value in forms[0].items() if name in old}
        assert arguments_match(digest((), old), signature, (), now), old
    assert not arguments_match(known, signature, (), forms[0] | {"at": "2026-03-01T12:00:01Z"})
    assert not arguments_match(digest((1,), {}), Signature.of(lambda a: None, {}), ("1",), {}), "JSON is not converted"


class Line(BaseModel):
    quantity: int = 1
    _order: Any = None
    _note: str = ""


class LinkedOrder(BaseModel):
    lines: list[Line]

    def model_post_init(self, context: Any) -> None:
        for line in self.lines:
            line._order = self


def take_linked_order(order: LinkedOrder) -> None: ...


def test_model_whose_parts_link_to_it_privately_is_sent() -> None:
    signature = Signature.of(take_linked_order, {})
    sent = signature.write([LinkedOrder(lines=[Line(), Line(quantity=2)])], {})
    assert sent[0] == ({"lines": [{"quantity": 1}, {"quantity": 2}]},)
    [received] = signature.validate(*sent)[0]
    assert received.lines[1]._order is received


def test_private_link_does_not_hide_an_attribute_that_would_be_lost() -> None:
    order = LinkedOrder(lines=[Line(), Line()])
    order.lines[1]._note = "fragile"
    [left_to_kombu] = Signature.of(take_linked_order, {}).write([order], {})[0]
    assert left_to_kombu is order
