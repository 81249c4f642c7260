"""A handler gets what validating the sent dictionary once gives, even if a validator edits it in place."""

import copy
import itertools
import random
from collections.abc import Sequence
from contextlib import closing
from datetime import datetime
from decimal import Decimal
from typing import Annotated
from unittest.mock import patch
from uuid import UUID, uuid4

import pytest
from celery import Celery
from pydantic import BaseModel, BeforeValidator, Field, HttpUrl, TypeAdapter, model_validator

from harness import Attached, Harness, Unique
from harness.brokers.messages import decode_arguments
from harness.core import edits
from harness.core.digest import ArgumentForms
from harness.core.errors import InvalidPayload, UsageError
from harness.core.message import digest
from harness.features.unique.step import UniqueStep
from harness.jobs.entry import build_call_entry
from harness.jobs.retries import find_new_arguments
from harness.jobs.sending import redirect
from tests.jobs.payloads import editing
from tests.jobs.payloads.cases import DAY
from tests.jobs.payloads.editing import EDITS, Charge, Payment, as_tenant, build_data, build_shapes


@pytest.fixture
def define(tmp_path):
    """Define a job that takes one value. Its database is never connected to."""
    app = Celery("editing", broker="memory://", set_as_current=False)
    with closing(Harness(app, service="tests", database_url=f"postgresql:///none?host={tmp_path}")) as harness:

        def define(hint, **options):
            @harness.job(name=uuid4().hex, shared=False, **options)
            def take(value: hint) -> hint: ...

            return take

        yield define


def enqueue(task, *args, **kwargs):
    with as_tenant("acme"):
        return build_call_entry(task.app, task, args, kwargs, {}).arrival.message


def delay(task, value):
    sent = []
    with as_tenant("acme"), redirect(task.harness, sent.append):
        task.delay(value)
    return sent[0].message


def receive(task, message):
    """Validate as a worker does for a unique job, or after a failed bundle: more than once."""
    call = decode_arguments(task.app, message)
    task.spec.signature.validate(*call)
    return task.spec.signature.by_name(*task.spec.signature.validate(*call))["value"]


def get_digest(task, message):
    return digest(*decode_arguments(task.app, message))


def is_duplicate(task, message, known):
    forms = ArgumentForms(lambda name: task.spec.signature, lambda message: decode_arguments(task.app, message))
    return forms.is_same(task.name, message, known)


def edited_by(edit, model=Payment):
    def apply(data):
        if isinstance(data, dict):
            edit(data)
        return data

    return Annotated[model, BeforeValidator(apply)]


validating_senders = pytest.mark.parametrize(("send", "day"), [(enqueue, str(DAY)), (enqueue, DAY), (delay, DAY)])


@validating_senders
@pytest.mark.parametrize("edit", EDITS)
def test_handler_gets_one_validation_each_time_a_dictionary_is_sent(define, edit, send, day):
    for name, (hint, build) in build_shapes(edit).items():
        task = define(hint)
        value = build(build_data(day))
        with as_tenant("acme"):
            expected = TypeAdapter(hint).validate_python(copy.deepcopy(value))
        assert receive(task, send(task, value)) == expected, name
        assert receive(task, send(task, value)) == expected, name
        if edit not in (editing.add_tenant, editing.rename_if_present):
            assert value == build(build_data(day)), name


@validating_senders
@pytest.mark.parametrize("is_attached", [False, True])
def test_senders_tenant_arrives_beside_generated_values(define, send, day, is_attached):
    task = define(Attached[Charge] if is_attached else Charge)
    first, second = (send(task, build_data(day)) for _ in range(2))
    charge = receive(task, first).read() if is_attached else receive(task, first)
    assert (charge.tenant, charge.amount, charge.name) == ("acme", 500, "Shop")
    assert get_digest(task, first) == get_digest(task, second)


def test_senders_tenant_arrives_beside_random_values_that_often_coincide(define):
    class Sharded(Charge):
        shard: int = Field(default_factory=lambda: random.randrange(2))

    task = define(list[Sharded])
    charges = receive(task, enqueue(task, [build_data()] * 200))
    assert {(charge.tenant, charge.amount) for charge in charges} == {("acme", 500)}


def test_added_key_that_is_edited_does_not_cost_the_tenant(define):
    def edit(data):
        data.setdefault("amount", 1)
        editing.combine(data)

    task = define(edited_by(edit))
    payment = receive(task, enqueue(task, {"day": DAY, "tags": []}))
    assert (payment.tenant, payment.amount) == ("acme", 100)


@validating_senders
@pytest.mark.parametrize("factor", [1, 100])
def test_id_that_a_validator_adds_is_fixed_and_a_resend_is_a_duplicate(define, send, day, factor):
    class Stamped(Payment):
        id: UUID
        at: datetime

    def edit(data):
        data.setdefault("id", uuid4())
        data.setdefault("at", datetime.now())
        data["amount"] *= factor

    task = define(edited_by(edit, Stamped))
    data = build_data(day)
    first = send(task, data)
    assert receive(task, first) == receive(task, first)
    assert receive(task, first).amount == 5 * factor
    assert get_digest(task, send(task, data)) == get_digest(task, first)
    assert not is_duplicate(task, send(task, build_data(day, amount=6)), get_digest(task, first))


@validating_senders
def test_salted_value_is_salted_once(define, send, day):
    task = define(edited_by(lambda data: data.update(name=f"{uuid4()}:{data['name']}")))
    assert receive(task, send(task, build_data(day, name="Shop"))).name.split(":")[1:] == ["Shop"]


@validating_senders
def test_edit_to_a_type_that_json_lacks_is_not_sent(define, send, day):
    task = define(edited_by(lambda data: data.update(tags=set(data["tags"]))))
    assert receive(task, send(task, build_data(day))).tags == ["new"]


@validating_senders
def test_popped_key_arrives_beside_a_rejected_default(define, send, day):
    class Sale(Payment):
        note: str = None

        @model_validator(mode="wrap")
        @classmethod
        def move(cls, data, validate):
            name = data.pop("full_name", None)
            sale = validate(data)
            sale.name = name or sale.name
            return sale

    task = define(Sale)
    assert receive(task, send(task, build_data(day))).name == "Shop"


@pytest.mark.parametrize("day", [DAY, str(DAY)])
def test_enqueue_checks_a_bound_after_one_edit(define, day):
    class Bounded(Charge):
        amount: int = Field(ge=500, le=500)

    task = define(Bounded)
    assert receive(task, enqueue(task, build_data(day))).amount == 500
    for amount in (0.05, 6):
        with pytest.raises(InvalidPayload, match="amount"):
            enqueue(task, build_data(day, amount=amount))


def test_parameter_with_an_alias_is_edited_once(define):
    task = define(Annotated[Charge, Field(alias="charge")], typing=False)
    charge = receive(task, enqueue(task, charge=build_data()))
    assert (charge.tenant, charge.amount) == ("acme", 500)


def test_argument_beside_a_strict_one_is_edited_once(define):
    @define(int).harness.job(shared=False)
    def take(value: list[Charge], price: Annotated[Decimal, Field(strict=True)]): ...

    assert receive(take, enqueue(take, [build_data()], Decimal(1)))[0].amount == 500


def test_returned_dictionary_is_edited_once(define):
    task = define(Charge)
    assert receive(task, delay(task, task.spec.signature.write_result(build_data(DAY)))).amount == 500


def test_harmless_edit_keeps_its_released_digest(define):
    task = define(edited_by(editing.rename_if_present))
    released = digest([{"amount": 5, "name": "Shop", "tags": ["new"], "day": str(DAY)}], {})
    assert get_digest(task, enqueue(task, build_data())) == released


@pytest.mark.parametrize(
    ("send", "day", "amount"), [(enqueue, str(DAY), 500), (enqueue, DAY, 5_000_000), (delay, DAY, 500)]
)
def test_resend_matches_the_digest_of_a_released_edit(define, send, day, amount):
    task = define(edited_by(editing.scale))
    released = digest([build_data(day, amount=amount)], {})
    assert is_duplicate(task, send(task, build_data(day)), released)
    assert not is_duplicate(task, send(task, build_data(day, amount=6)), released)


@pytest.mark.parametrize("edit", [editing.scale, editing.rename, editing.rename_required, editing.rename_if_present])
def test_delay_after_enqueue_is_a_duplicate(define, edit):
    task = define(edited_by(edit))
    assert is_duplicate(task, delay(task, build_data()), get_digest(task, enqueue(task, build_data())))


@validating_senders
@pytest.mark.parametrize("edit", [editing.scale, editing.negate])
def test_amount_that_the_validator_turns_into_another_is_a_conflict(define, edit, send, day):
    shapes = build_shapes(edit)
    if edit is editing.negate:
        del shapes["typed dict"]  # see the next test
    for name, (hint, build) in shapes.items():
        task = define(hint)
        messages = [send(task, build(build_data(day, amount=amount))) for amount in (5, -5, 500, 50_000)]
        for first, second in itertools.product(messages, repeat=2):
            assert is_duplicate(task, second, get_digest(task, first)) == (first is second), name


@pytest.mark.xfail(strict=True, reason="an even number of edits cancels out, so the value is not marked as corrected")
def test_negated_amount_in_a_typed_dictionary_is_a_conflict(define):
    task = define(edited_by(editing.negate, editing.PaymentDict))
    known = get_digest(task, enqueue(task, build_data(DAY)))
    assert not is_duplicate(task, enqueue(task, build_data(DAY, amount=-5)), known)


def test_attached_amount_that_the_validator_turns_into_another_is_a_conflict(define):
    task = define(Attached[edited_by(editing.scale, dict[str, int])])
    known = get_digest(task, enqueue(task, {"amount": 500}))
    assert not is_duplicate(task, enqueue(task, {"amount": 5}), known)


@validating_senders
@pytest.mark.parametrize("is_attached", [False, True])
def test_same_dictionary_is_a_duplicate_after_an_added_value_has_changed(define, send, day, is_attached):
    today = "Monday"
    hint = list[edited_by(lambda data: data.setdefault("name", today))]
    task = define(Attached[hint] if is_attached else hint)
    data = build_data(day)
    known = get_digest(task, send(task, [data]))
    today = "Tuesday"
    assert get_digest(task, send(task, [data])) == known
    assert data["name"] == "Monday"


def test_list_that_a_validator_replaces_is_left_alone(define):
    tags = ["b", "a"]
    enqueue(define(edited_by(lambda data: data.update(tags=sorted(data["tags"])))), build_data(tags=tags))
    assert tags == ["b", "a"]


@validating_senders
@pytest.mark.parametrize("factor", [1, 100])
def test_values_that_survive_only_in_salted_form_are_a_conflict(define, send, day, factor):
    def edit(data):
        data["amount"] *= factor
        if "name" not in data:
            data.update(name=f"{uuid4()}:{data['full_name']}", full_name="hidden")

    task = define(edited_by(edit))
    known = get_digest(task, send(task, build_data(day)))
    assert not is_duplicate(task, send(task, build_data(day, full_name="Other")), known)


@validating_senders
def test_senders_tenant_replaces_a_blank_beside_a_value_that_is_always_renewed(define, send, day):
    task = define(edited_by(lambda data: data.update(tenant=data["tenant"] or editing.TENANT.get(), name=uuid4().hex)))
    assert receive(task, send(task, build_data(day, tenant=""))).tenant == "acme"


@validating_senders
def test_validator_that_numbers_its_input_skips_no_number(define, send, day):
    numbers = map(str, itertools.count())
    task = define(edited_by(lambda data: "name" in data or data.update(name=next(numbers))))
    assert [receive(task, send(task, build_data(day))).name for _ in range(2)] == ["0", "1"]


@pytest.mark.xfail(strict=True, reason="an attachment holds the validated value, and `read` validates it again")
def test_attached_value_gets_one_validation_that_returns_a_new_dictionary(define):
    task = define(Attached[Annotated[Payment, BeforeValidator(lambda data: data | {"amount": data["amount"] * 100})]])
    assert receive(task, enqueue(task, build_data())).read().amount == 500


class ScaledAfterwards(Payment):
    full_name: str

    @model_validator(mode="after")
    def scale(self):
        self.amount *= 100
        return self


def test_unique_key_leaves_the_arguments_alone_and_tells_them_apart(define):
    for hint, build in [*build_shapes(editing.combine).values(), (ScaledAfterwards, dict)]:
        task = define(hint, unique=Unique())
        keys = []
        for name in ("Shop", "Shop", "Other"):
            arguments = task.spec.signature.validate([build(build_data(full_name=name))], {})
            before = copy.deepcopy(arguments)
            keys.append(task.spec.find_step(UniqueStep).build_key(arguments, None))
            assert arguments == before
        assert keys[0] == keys[1] != keys[2]


def test_retry_takes_back_the_sent_or_the_validated_arguments(define):
    def edit(data):
        data.setdefault("name", uuid4().hex)
        editing.scale(data)

    task = define(list[edited_by(edit, editing.PaymentDict)])
    args = [[build_data()]]
    task.push_request(args=args, kwargs={}, called_directly=False)
    assert find_new_arguments(task, args, None) is None
    assert find_new_arguments(task, *task.spec.signature.validate(args, {})) is None
    with pytest.raises(UsageError, match="cannot change"):
        find_new_arguments(task, [[build_data(amount=6)]], None)


@pytest.mark.parametrize(
    ("send", "day", "count"), [(delay, str(DAY), 0), (enqueue, str(DAY), 1), (delay, DAY, 3), (enqueue, DAY, 4)]
)
def test_validator_that_edits_nothing_is_not_called_more_often(define, send, day, count):
    calls = itertools.count()
    send(define(edited_by(lambda data: next(calls))), build_data(day))
    assert next(calls) == count


def test_argument_that_no_validator_can_edit_is_not_copied(define):
    class Page(BaseModel):
        url: HttpUrl
        payments: Sequence[ScaledAfterwards]

    task = define(Page)
    with patch.object(edits, "_copy") as copy_value:
        receive(task, enqueue(task, {"url": "https://example.com", "payments": [build_data(DAY)]}))
    copy_value.assert_not_called()


@pytest.mark.xfail(strict=True, reason="the renewed value may depend on the popped key, so the worker gets that key")
def test_senders_tenant_replaces_a_popped_key_beside_a_value_that_is_always_renewed(define):
    def edit(data):
        if data.pop("is_mine", False):
            data["tenant"] = editing.TENANT.get()
        data["name"] = uuid4().hex

    task = define(edited_by(edit))
    assert receive(task, enqueue(task, build_data(is_mine=True))).tenant == "acme"
