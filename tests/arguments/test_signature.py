"""The handler's signature is the schema of its messages."""

from __future__ import annotations

import functools
import pickle
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Any, Literal, Optional, Unpack

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, PositiveInt
from typing_extensions import TypedDict

from harness.arguments.validation import Signature
from harness.core.errors import InvalidPayload, SignatureError, UsageError

if TYPE_CHECKING:
    from fractions import Fraction


class Session: ...


class Job: ...


class SubSession(Session): ...


class Line(BaseModel):
    sku: str
    price: PositiveInt


class Order(BaseModel):
    lines: list[Line] = []


@dataclass
class Point:
    x: int
    y: int = 0


class Options(TypedDict, total=False):
    speed: int


INJECTED: dict[type, str] = {Session: "session", Job: "job"}
VALUES = {"session": Session(), "job": Job()}


class Several(tuple[Any, ...]): ...


def credit(db: Session, account_id: int, points: PositiveInt, note: str = "none") -> tuple[Any, ...]:
    return db, account_id, points, note


def run(handler: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    signature = Signature.of(handler, INJECTED)
    valid = signature.validate(args, kwargs)
    positional, keyword = signature.bind(*valid, VALUES)
    return handler(*positional, **keyword)


def rejected(handler: Callable[..., Any], *args: Any, **kwargs: Any) -> InvalidPayload:
    with pytest.raises(InvalidPayload) as caught:
        Signature.of(handler, INJECTED).validate(args, kwargs)
    return caught.value


@pytest.mark.parametrize(
    ("args", "kwargs"),
    [((7, 50), {}), ((7,), {"points": 50}), ((), {"account_id": 7, "points": "50"}), ((7, 50, "none"), {})],
)
def test_positional_and_keyword_arguments_are_accepted(args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    assert run(credit, *args, **kwargs) == (VALUES["session"], 7, 50, "none")


def test_injected_parameters_work_in_any_position() -> None:
    def handler(
        a: int,
        job: Job,
        /,
        b: int,
        db: Session,
        *rest: int,
        s: Session,
        c: int = 3,
        **more: int,
    ) -> Any:
        return a, job, b, db, rest, s, c, more

    session, job = VALUES["session"], VALUES["job"]
    assert run(handler, 1, 2, 4, 5, z=6) == (1, job, 2, session, (4, 5), session, 3, {"z": 6})
    assert run(handler, 1, b="2") == (1, job, 2, session, (), session, 3, {})


def test_positional_only_default_may_precede_injected_parameter() -> None:
    def handler(a: int = 1, db: Session = None, b: int = 2, /) -> Any:  # type: ignore[assignment]
        return a, db, b

    assert run(handler) == (1, VALUES["session"], 2)
    assert run(handler, 5, 6) == (5, VALUES["session"], 6)


def test_arguments_are_converted_to_annotated_types() -> None:
    def handler(
        order: Order,
        point: Point,
        day: date,
        price: Decimal,
        pair: tuple[int, str],
        mode: Literal["a", "b"],
        small: Annotated[int, Field(lt=10)],
        maybe: int | None = None,
        bare=None,  # type: ignore[no-untyped-def]
    ) -> Any:
        return order, point, day, price, pair, mode, small, maybe, bare

    got = run(
        handler,
        {"lines": [{"sku": "a", "price": 3}]},
        {"x": 1},
        "2024-01-02",
        "1.10",
        [1, "b"],
        "a",
        9,
        bare={"k": 1},
    )
    assert got == (
        Order(lines=[Line(sku="a", price=3)]),
        Point(1, 0),
        date(2024, 1, 2),
        Decimal("1.10"),
        (1, "b"),
        "a",
        9,
        None,
        {"k": 1},
    )


def test_field_defaults_apply_and_mutable_defaults_are_copied() -> None:
    def handler(n: int = Field(5, gt=0), found: list[int] = []) -> Any:  # noqa: B006
        found.append(n)
        return list(found)

    signature = Signature.of(handler, INJECTED)
    for _ in range(2):
        args, kwargs = signature.validate((), {})
        args, kwargs = signature.bind(args, kwargs, {})
        assert handler(*args, **kwargs) == [5]
    assert rejected(handler, n=0).errors[0]["argument"] == "n"


def test_unpacked_typed_dict_is_validated() -> None:
    def handler(**options: Unpack[Options]) -> Any:
        return options

    assert run(handler, speed="3") == {"speed": 3}
    assert rejected(handler, speed="x").errors[0]["argument"] == "speed"


@pytest.mark.parametrize(
    ("args", "kwargs", "wrong"),
    [
        ((), {}, ["account_id", "points"]),
        (("x",), {"points": -1}, ["account_id", "points"]),
        ((1, 2, "n", 4), {}, ["positional argument 4"]),
        ((1, 2), {"extra": 1}, ["extra"]),
        ((1, 2), {"points": 3}, ["points"]),
        ((1, 2), {"db": 3}, ["db"]),
        ((1, 2), {"session": 3}, ["session"]),
        ((1, None), {}, ["points"]),
    ],
)
def test_error_names_each_invalid_argument(args: tuple[Any, ...], kwargs: dict[str, Any], wrong: list[str]) -> None:
    error = rejected(credit, *args, **kwargs)
    assert [found["argument"] for found in error.errors] == wrong
    assert all(name in str(error) for name in wrong)
    assert error.__cause__ is None
    assert error.__context__ is None


def test_error_names_nested_field() -> None:
    def handler(order: Order) -> None: ...

    error = rejected(handler, {"lines": [{"sku": "a", "price": 0}]})
    assert [found["argument"] for found in error.errors] == ["order.lines.0.price"]


def test_error_omits_argument_values() -> None:
    assert "secret" not in repr(rejected(credit, "secret", 1)) + repr(rejected(credit, "secret", 1).errors)


def test_error_list_is_truncated() -> None:
    def handler(numbers: list[int]) -> None: ...

    error = rejected(handler, ["x"] * 5000)
    assert len(error.errors) == 20
    assert str(error).endswith("and 4980 more")


def test_message_cannot_supply_injected_parameter() -> None:
    def handler(db: Session, **more: Any) -> None: ...

    assert rejected(handler, db=1).errors[0]["argument"] == "db"


@pytest.mark.parametrize(
    ("args", "kwargs"),
    [
        ("ab", {}),
        (None, {}),
        ({"a": 1}, {}),
        (b"", {}),
        ((), []),
        ((), None),
        ((), {1: 2}),
        ((), {"\ud800": 1}),
    ],
)
def test_malformed_argument_containers_are_rejected(args: Any, kwargs: Any) -> None:
    def handler(*args: Any, **kwargs: Any) -> None: ...

    with pytest.raises(InvalidPayload):
        Signature.of(handler, INJECTED).validate(args, kwargs)


ALL_TEXT = st.text(st.characters(exclude_categories=()))
VALUES_OF_ANY_SORT = st.none() | st.integers() | ALL_TEXT | st.lists(st.floats())


@given(
    st.lists(VALUES_OF_ANY_SORT),
    st.dictionaries(ALL_TEXT, VALUES_OF_ANY_SORT),
)
def test_validation_raises_only_invalid_payload(args: list[Any], kwargs: dict[str, Any]) -> None:
    signature = Signature.of(credit, INJECTED)
    try:
        valid = signature.validate(args, kwargs)
    except InvalidPayload as error:
        str(error).encode("utf-8")
    else:
        positional, keyword = signature.bind(*valid, VALUES)
        _, account_id, points, note = credit(*positional, **keyword)
        assert isinstance(account_id, int)
        assert points > 0
        assert isinstance(note, str)


def test_validator_crash_is_not_an_invalid_payload() -> None:
    def look_up(value: int) -> int:
        raise ConnectionError

    def handler(number: Annotated[int, AfterValidator(look_up)]) -> None: ...

    handler.__annotations__ = {"number": Annotated[int, AfterValidator(look_up)]}
    with pytest.raises(ConnectionError):
        Signature.of(handler, {}).validate((1,), {})


def test_bound_task_skips_self() -> None:
    def handler(self: Any, db: Session, n: int) -> Any:
        return self, db, n

    signature = Signature.of(handler, INJECTED, bound=True)
    args, kwargs = signature.bind(*signature.validate(("5",), {}), VALUES)
    assert handler("task", *args, **kwargs) == ("task", VALUES["session"], 5)
    with pytest.raises(SignatureError, match="takes no `self`"):
        Signature.of(lambda: None, INJECTED, bound=True)


def test_wrapped_and_partial_handlers_are_supported() -> None:
    @functools.wraps(credit)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return credit(*args, **kwargs)

    class Handler:
        def method(self, db: Session, n: int) -> Any:
            return db, n

        def __call__(self, db: Session, n: int) -> Any:
            return db, n

    assert run(wrapper, 7, 50)[1:] == (7, 50, "none")
    assert run(functools.partial(credit, note="set"), 7, 50)[1:] == (7, 50, "set")
    assert run(Handler().method, "5") == (VALUES["session"], 5)
    assert run(Handler(), "5") == (VALUES["session"], 5)


def test_annotated_injected_type_is_still_injected() -> None:
    def handler(db: Annotated[Session, "primary"]) -> Any:
        return db

    assert run(handler) is VALUES["session"]


def unresolved(value: Undefined) -> None: ...  # noqa: F821
def optional(db: Optional[Session]) -> None: ...  # noqa: UP045
def subclass(db: SubSession) -> None: ...
def starred(*db: Session) -> None: ...
def no_schema(value: Callable[[], Session] | Iterator[Session]) -> None: ...


@pytest.mark.parametrize(
    ("handler", "words"),
    [
        (unresolved, ["unresolved", "value", "validate=False"]),
        (optional, ["optional", "db", "not be optional"]),
        (starred, ["starred", "db", "without the star"]),
        (no_schema, ["no_schema", "value", "Annotate"]),
        (range, ["no signature", "Wrap"]),
    ],
)
def test_unusable_signature_is_rejected(handler: Callable[..., Any], words: list[str]) -> None:
    with pytest.raises(SignatureError) as caught:
        Signature.of(handler, INJECTED)
    assert [word for word in words if word not in str(caught.value)] == []


def test_session_subclass_is_injected():
    assert list(Signature.of(subclass, INJECTED).injected) == ["db"]


async def agenerator() -> AsyncIterator[int]:
    yield 1


def generator() -> Iterator[int]:
    yield 1


@pytest.mark.parametrize("handler", [agenerator, generator, functools.partial(generator)])
def test_generator_functions_are_rejected(handler: Callable[..., Any]) -> None:
    with pytest.raises(SignatureError, match="runs no code"):
        Signature.of(handler, INJECTED)


def test_unresolvable_return_annotation_is_allowed() -> None:
    def handler(n: int) -> Fraction:
        return n  # type: ignore[return-value]

    assert run(handler, "3") == 3


def test_missing_injected_value_raises_usage_error() -> None:
    with pytest.raises(UsageError, match="'session'"):
        Signature.of(credit, INJECTED).bind((1, 2), {}, {"job": Job()})


def test_invalid_payload_survives_pickling() -> None:
    error = rejected(credit)
    copy = pickle.loads(pickle.dumps(error))
    assert (str(copy), copy.errors) == (str(error), error.errors)


@pytest.mark.parametrize(
    ("args", "kwargs"), [((7, 50), {}), ((7,), {"points": 50}), ((), {"note": "none", "points": 50, "account_id": 7})]
)
def test_validation_keeps_the_shape_of_the_call(args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    assert repr(Signature.of(credit, INJECTED).validate(args, kwargs)) == repr((args, kwargs))


def test_batch_handler_validates_one_item() -> None:
    def orders(session: Session, *, several: Several[Order]) -> None: ...

    signature = Signature.of(orders, INJECTED, batch_type=Several)
    args, kwargs = signature.validate((), {"several": {"lines": []}})
    assert (args, kwargs) == ((), {"several": Order()})
    with pytest.raises(InvalidPayload, match="several"):
        signature.validate((), {"several": 7})
    values = Several([Order()])
    args, kwargs = signature.bind(*signature.batch_arguments(values), VALUES)
    assert (args, kwargs) == ((VALUES["session"],), {"several": values})


def no_type(session: Session, several: Several) -> None: ...


def has_default(session: Session, several: Several[int] = None) -> None: ...  # type: ignore[assignment]


def takes_more(session: Session, several: Several[int], note: str) -> None: ...


def takes_job(job: Job, several: Several[int]) -> None: ...


@pytest.mark.parametrize(
    ("handler", "words"),
    [
        (no_type, r"write several: Several\[…\]"),
        (has_default, "without a star or a default"),
        (takes_more, "can take the Session only"),
        (takes_job, "can take the Session only"),
    ],
)
def test_invalid_batch_signature_is_rejected(handler: Callable[..., None], words: str) -> None:
    with pytest.raises(SignatureError, match=words):
        Signature.of(handler, INJECTED, batch_type=Several)


def scalars(a: int, b: str, c: float = 1.0, *, d: bool = False, e: Any = None, session: Session): ...


SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text(st.characters(), max_size=2)


@given(
    st.tuples(st.integers(), st.sampled_from(["", "\x00", "\ud800"])) | st.lists(SCALARS, max_size=4),
    st.dictionaries(st.sampled_from(["a", "c", "d", "e", "session", "other"]), SCALARS, max_size=2),
)
def test_skipping_pydantic_changes_no_result(args, kwargs):
    def validate(signature):
        try:
            return repr(signature.validate(args, kwargs))
        except InvalidPayload as error:
            return str(error)

    usual, slow = (Signature.of(scalars, {Session: "session"}) for _ in range(2))
    vars(slow)["_is_exact"] = lambda *_: False
    assert validate(usual) == validate(slow)


def test_defaults_that_pydantic_interprets_are_not_skipped():
    def required(a: int = ...): ...

    def computed(a: int = field(default=5)): ...

    with pytest.raises(InvalidPayload):
        Signature.of(required, {}).validate((), {})
    assert Signature.of(computed, {}).validate((), {}) == ((), {"a": 5})


def test_scalar_with_a_field_is_still_validated():
    def handler(a: int = Field(5, gt=0)): ...

    signature = Signature.of(handler, {})
    assert signature.validate((), {}) == ((), {"a": 5})
    with pytest.raises(InvalidPayload):
        signature.validate((0,), {})


UNSET = sentinel("UNSET")


def test_union_accepts_its_sentinel() -> None:
    def handler(days: int | UNSET = UNSET) -> None: ...

    signature = Signature.of(handler, INJECTED)
    assert signature.validate([], {}) == ((), {})
    assert signature.validate(["3"], {}) == ((3,), {})
    assert signature.validate([UNSET], {}) == ((UNSET,), {})
    with pytest.raises(InvalidPayload):
        signature.validate(["UNSET"], {})


def test_refusal_of_a_nested_sentinel_names_a_fix_that_works() -> None:
    def refused(days: list[int | UNSET]) -> None: ...

    def fixed(days: list[int | Literal[UNSET]]) -> None: ...

    with pytest.raises(SignatureError, match=r"Literal\[NAME\]"):
        Signature.of(refused, INJECTED)
    assert Signature.of(fixed, INJECTED).validate([["3"]], {}) == (([3],), {})


def test_check_undoes_an_edit_inside_a_frozendict() -> None:
    def to_cents(order: Any) -> Any:
        order["line"]["price"] *= 100
        return order

    def handler(order) -> None: ...

    handler.__annotations__["order"] = Annotated[Any, BeforeValidator(to_cents)]
    order = frozendict(line={"price": 2})
    assert Signature.of(handler, INJECTED).check([order], {}) == (({"line": {"price": 200}},), {})
    assert order == {"line": {"price": 2}}
