"""Generated values survive serialization, and their marks never change a stored digest."""

import copy
import dataclasses
from collections import Counter
from collections.abc import Sequence
from datetime import date, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

import pytest
from kombu.utils import json
from pydantic import (
    VERSION,
    AliasChoices,
    BaseModel,
    Field,
    PlainSerializer,
    PlainValidator,
    RootModel,
    model_validator,
)

from harness import Attached
from harness.arguments import marks
from harness.arguments.digest import arguments_match, json_digest
from harness.arguments.message import Message, digest
from harness.arguments.validation import Signature
from harness.canvas.step import decode_result, encode_result
from harness.core.errors import InvalidPayload
from tests.jobs.payloads.cases import DAY, Order, Patch, Price, Update, describe, generate_case


def build_signature(hint):
    def handler(value: hint): ...

    return Signature.of(handler, {})


def send(signature, value):
    """Return the arguments as a worker decodes them."""
    return marks.attach(*json.loads(json.dumps(marks.pack(*signature.write((value,), {}), {}))))


@pytest.mark.parametrize("seed", range(200))
def test_generated_value_arrives_with_its_types_and_set_fields(seed):
    hint, value = generate_case(seed)
    signature = build_signature(hint)
    (received,), _ = signature.validate(*send(signature, value))
    assert describe(received) == describe(value)


def test_unset_field_survives_a_changed_default():
    class Before(BaseModel):
        rate: float = 1
        steps: list[float] = Field(default_factory=lambda: [1])

    class After(Before):
        rate: float = 2

    (received,), _ = build_signature(After).validate(*send(build_signature(Before), Before()))
    assert (received.rate, received.model_fields_set) == (1, set())


class Colour:
    def __init__(self, name="red"):
        self.name = name


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("is_attached", [False, True])
@pytest.mark.parametrize(
    ("hint", "factory"),
    [
        (Sequence[int], tuple),
        (dict[str, int], Counter),
        (dict[float, int], lambda: {1: 1}),
        (timedelta, lambda: 5),
        (Annotated[Any, PlainValidator(lambda name: Colour(name)), PlainSerializer(lambda it: it.name)], Colour),
    ],
)
def test_default_that_validation_converts_stays_unset(hint, factory, is_attached):
    class Options(BaseModel):
        value: hint = Field(default_factory=factory)

    signature = build_signature(Attached[Options] if is_attached else Options)
    (received,), _ = signature.validate(*send(signature, Options()))
    assert (received.read() if is_attached else received).model_fields_set == set()


def test_field_that_the_receiver_requires_is_set():
    class Activation(BaseModel):
        active: bool

    (received,), _ = build_signature(Activation).validate(*send(build_signature(Update), Update()))
    assert received.model_fields_set == {"active"}


class Email(BaseModel):
    kind: Literal["email"] = "email"
    to: str = None
    tries: int = Field(0, gt=0)
    id: UUID = Field(default_factory=uuid4)


class Sms(BaseModel):
    kind: Literal["sms"] = "sms"


class OneOf(BaseModel):
    a: int = 0
    b: int = 0

    @model_validator(mode="after")
    def check(self):
        assert len(self.model_fields_set) == 1
        return self


class StrictPrice(Price, strict=True):
    day: date


@dataclasses.dataclass
class Line:
    day: date
    id: UUID = dataclasses.field(default_factory=uuid4)


class Basket(BaseModel):
    orders: list[Order] = Field(alias="Orders")


class PatchOrder(Patch, Order): ...


class Dated(BaseModel):
    day: date
    created: date = Field(default_factory=lambda: DAY)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Annotated[Email | Sms, Field(discriminator="kind")], Email()),
        (OneOf, OneOf(b=0)),
        (set[Price], {Price(amount=2.5), Price(amount=1.5, currency="EUR"), Price(amount=10.5)}),
        (set[Price], {Price(amount=Decimal(n)) for n in range(5)} | {Price(amount=n + 0.5) for n in range(5)}),
        (set[float | Decimal], {Decimal("2.5"), 1.5}),
        (StrictPrice, StrictPrice(amount=Decimal("1.50"), day=DAY)),
        (Order, Order(day=DAY)),
    ],
)
def test_unusual_value_arrives_with_its_types_and_set_fields(hint, value):
    signature = build_signature(hint)
    assert describe(signature.validate(*send(signature, value))[0][0]) == describe(value)


def test_default_that_was_changed_in_place_is_sent():
    value = PatchOrder(day=DAY)
    value.tags.append("urgent")
    signature = build_signature(PatchOrder)
    assert describe(signature.validate(*send(signature, value))[0][0]) == describe(value)


def test_list_keeps_its_unset_fields_when_read_as_a_root_model():
    (received,), _ = build_signature(RootModel[list[Update]]).validate(*send(build_signature(list[Update]), [Update()]))
    assert received.root[0].model_fields_set == set()


@pytest.mark.parametrize("value", [Update(name="New"), Price(amount=Decimal("1.50")), Order(day=DAY)])
def test_digest_of_a_model_is_that_of_its_whole_json(value):
    assert digest(*send(build_signature(type(value)), value)) == digest([value.model_dump(mode="json")], {})


def test_dictionary_for_a_patch_model_is_sent_as_it_is():
    assert send(build_signature(Patch), {"born": DAY}) == ([{"born": DAY}], {})


@pytest.mark.parametrize(
    ("hint", "wrap"),
    [(Order, dict), (PatchOrder, dict), (Line, dict), (Basket, lambda order: {"Orders": [order]})],
)
def test_digest_ignores_only_generated_values(hint, wrap):
    signature = build_signature(hint)
    first, second = (send(signature, wrap({"day": DAY})) for _ in range(2))
    assert first != second
    assert digest(*first) == digest(*second)
    assert arguments_match(digest(*marks.detach(*first)[:2]), signature, *first), "as an earlier release stores it"
    for other in ({"day": date.min}, {"day": DAY, "id": UUID(int=1)}):
        assert not arguments_match(digest(*first), signature, *send(signature, wrap(other)))


def test_date_from_a_factory_counts_as_generated():
    """`date.today` returns the same value twice, but not tomorrow."""
    assert digest(*send(build_signature(Dated), {"day": DAY})) == digest([{"day": "2026-03-01"}], {})


def test_constant_from_a_factory_stays_in_the_digest():
    assert digest(*send(build_signature(Order), {"day": DAY})) == digest([{"day": "2026-03-01", "tags": []}], {})


def test_stored_result_is_plain_json_for_other_readers():
    stored = encode_result(send(build_signature(Update), Update(name="New"))[0][0])
    assert json.loads(stored) == Update(name="New").model_dump()
    assert marks.get_marks(copy.deepcopy(decode_result(stored)))["unset"] == ["email", "active", "born"]


@pytest.mark.parametrize("key", ["unset", "parts", "aliases", "generated", "decimals"])
@pytest.mark.parametrize("junk", [None, "name", [1], [[]], [[{}]], [["name", 0]], {"name": 1}], ids=str)
def test_malformed_marks_are_ignored(key, junk):
    call = marks.attach([{"name": "New"}], {}, {marks.MARKS: {"-1": {key: junk}}})
    assert describe(build_signature(Update).validate(*call)[0][0]) == describe(Update(name="New"))
    assert digest(*call) == digest([{"name": "New"}], {})


def test_marks_find_their_argument_between_a_prepended_result_and_a_default():
    def handler(result: int, update: Update, limit: int = 1, /): ...

    signature = Signature.of(handler, {})
    args, kwargs, options = marks.pack(*signature.write((Update(),), {}, first=1), {})
    assert signature.validate(*marks.attach((7, *args), kwargs, options))[0][1].model_fields_set == set()


@pytest.mark.parametrize("hint", [Any, dict])
def test_handler_without_the_model_receives_plain_json(hint):
    (received,), _ = build_signature(hint).validate(*send(build_signature(Price), Price(amount=Decimal("1.50"))))
    assert describe(received) == describe({"amount": "1.50", "currency": "EUR"})


def test_joined_results_keep_their_decimals():
    price = Price(amount=Decimal("1.50"))
    results = marks.join(send(build_signature(Price), price)[0])
    assert describe(build_signature(list[Price]).validate((results,), {})[0][0]) == describe([price])


@pytest.mark.parametrize("arguments", [{"count": "x"}, {"user": 1, "count": "x", "surplus": 1}])
def test_wrapped_handler_rejects_an_invalid_value_in_an_incomplete_call(arguments):
    def handler(user: int, count: int): ...

    with pytest.raises(InvalidPayload, match="count"):
        Signature.of(handler, {}, wrapped=True).validate((), arguments)


@pytest.mark.parametrize(
    ("hint", "value"),
    [(float | Decimal, Decimal("1.5")), (Annotated[list[date], PlainSerializer(lambda days: days[:1])], [DAY, DAY])],
)
def test_lossy_json_is_not_sent(hint, value):
    assert describe(send(build_signature(hint), value)[0][0]) == describe(value)


def test_value_passed_under_another_alias_is_not_generated():
    class Aliased(Order):
        id: UUID = Field(default_factory=uuid4, validation_alias=AliasChoices("id", "reference"))

    one, other = (send(build_signature(Aliased), {"day": DAY, "reference": UUID(int=n)}) for n in (1, 2))
    assert digest(*one) != digest(*other)


@pytest.mark.skipif(VERSION.startswith(("2.8.", "2.9.")), reason="a factory cannot read other fields")
def test_value_derived_from_a_generated_one_is_generated():
    class Derived(Order):
        slug: str = Field(default_factory=lambda fields: fields["id"].hex)

    one, other = (send(build_signature(Derived), {"day": DAY}) for _ in range(2))
    assert digest(*one) == digest(*other)


def test_dictionary_is_a_duplicate_of_the_same_patch_model():
    class Flagged(Patch):
        active: bool = True

    signature = build_signature(Flagged)
    assert arguments_match(digest(*send(signature, Flagged(name="New"))), signature, [{"name": "New"}], {})


def test_stored_message_has_the_digest_that_its_worker_computes():
    call = send(build_signature(Order), {"day": DAY})
    message = Message(json.dumps(marks.pack(*call, {})).encode(), "application/json", "utf-8", {}, {}, "jobs")
    assert json_digest(message) == digest(*call)
