"""Type hints and send options as existing applications write them."""

from __future__ import annotations

import uuid
from collections.abc import Generator, Iterable, Iterator
from typing import TYPE_CHECKING, Annotated, Any

import pytest
from pydantic import BaseModel, Field, PositiveInt

from harness import Job, JobTask
from harness.core.errors import InvalidPayload, SignatureError, UsageError

if TYPE_CHECKING:
    from decimal import Decimal

    import shop.types
    from shop.models import OrderId
    from sqlalchemy.orm import Session

    from harness import Batch

ID = uuid.UUID(int=7)


class Selection(BaseModel):
    ids: Iterable[int]


@pytest.fixture
def echo(job):
    def define(hint, *default, **options):
        def handler(value):
            return value

        handler.__annotations__, handler.__defaults__ = {"value": hint}, default
        task = job(**options)(handler)
        return lambda *args, **kwargs: task.delay(*args, **kwargs).get()

    return define


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Iterable[Any], [1, 2]),
        (Iterable[int], [1, 2]),
        (Iterable[int] | None, [1, 2]),
        (Iterable[uuid.UUID], [ID]),
        (Iterable[Iterable[int]], [[1], [2]]),
        (dict[str, Iterable[int]], {"a": [1]}),
        (Iterable[str], {"a": 1}),
        (Iterable[str], "ab"),
        (Generator[int], [1]),
    ],
    ids=str,
)
def test_iterable_arrives_as_sent(echo, hint, value):
    assert echo(hint)(value) == value


def test_iterable_in_model_is_reusable(echo):
    assert echo(Selection)({"ids": [1, 2]}).ids == [1, 2]


def test_iterable_is_validated_before_the_handler_runs(echo):
    with pytest.raises(InvalidPayload, match=r"value\.1"):
        echo(Iterable[int])([1, "x"])


@pytest.mark.parametrize(
    ("hint", "default"), [(int, None), (PositiveInt, None), (int, Field(None)), (Annotated[int, Field(gt=0)], None)]
)
def test_none_default_makes_the_hint_optional(echo, hint, default):
    call = echo(hint, default)
    assert (call(), call(None), call(value=None), call("3")) == (None, None, None, 3)
    with pytest.raises(InvalidPayload):
        call("x")


@pytest.mark.filterwarnings("ignore:The '.*alias' attribute")  # from the per-parameter adapter
def test_none_default_keeps_alias(echo):
    call = echo(Annotated[int, Field(alias="Value")], None, typing=False)
    assert (call(Value="3"), call(Value=None)) == (3, None)


def test_type_checking_names_are_resolved_or_unchecked(job):
    @job()
    def handler(session: Session, price: Decimal, orders: list[OrderId], extra: shop.types.Json[str] | None):
        return session.in_transaction(), repr(price), orders, extra

    assert handler.delay("1.50", [ID, "7"], {"a": 1}).get() == (True, "Decimal('1.50')", [ID, "7"], {"a": 1})


def test_batch_accepts_type_checking_item_type(job):
    @job()
    def handler(orders: Batch[OrderId]):
        return list(orders)

    assert handler.delay("ab").get() == ["ab"]


@pytest.mark.parametrize("hint", [int, Selection, Iterator[int], "Undefined", "not a type"])
def test_validate_false_passes_values_through(echo, hint):
    call = echo(hint, validate=False)
    assert (call("007"), call(ID), call(None)) == ("007", ID, None)


def test_validate_false_still_injects_and_counts_arguments(job):
    class Base(JobTask):
        def validate(self):
            return "method"

    @job(base=Base, bind=True, validate=False)
    def handler(self, session: Session, job):
        return self.validate(), session.in_transaction(), job

    assert handler.delay(7).get() == ("method", True, 7)
    with pytest.raises(InvalidPayload, match="job"):
        handler.apply()


def test_unusable_hint_names_the_fix(echo):
    with pytest.raises(SignatureError, match="validate=False"):
        echo(Iterator[int])([1])


def test_bound_task_accepts_only_star_arguments(job):
    @job(bind=True)
    def handler(*args, **kwargs):
        return args[1:], kwargs

    assert handler.delay(1, a=2).get() == ((1,), {"a": 2})


def get_tenant(job: Job):
    return job.tenant


def test_tenant_option_reaches_the_job(job):
    task = job()(get_tenant)
    results = task.apply_async(tenant="acme"), task.s().set(tenant="acme").delay(), task.apply(tenant=7)
    assert [result.get() for result in results] == ["acme", "acme", "7"]


@pytest.mark.parametrize("options", [{"tenant": ""}, {"tenant": []}])
def test_invalid_tenant_is_rejected(job, options):
    with pytest.raises(UsageError, match=next(iter(options))):
        job()(get_tenant).apply_async(**options)
