"""The history masks and bounds a message's arguments."""

import json
import pickle
import random
from datetime import date
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from celery import Celery
from pydantic import SecretStr

from harness import Harness
from harness.arguments.message import Message, build_view
from harness.arguments.redaction import MASK
from harness.features.history.describe import MAX_ARGUMENTS, Describer, is_plain
from harness.jobs.masking import Masker
from tests.features.history.describing import build_message, read


@pytest.fixture(scope="module")
def describer() -> Describer:
    app = Celery("shop", broker="memory://", set_as_current=False)

    @app.task(name="any", shared=False)
    def takes_anything(first=None, *rest, **named): ...

    @app.task(name="hinted", shared=False)
    def hinted(user: str, pin: SecretStr | None): ...

    @app.task(name="named", shared=False)
    def named(user, api_key): ...

    return Describer(Harness(app, database_url="postgresql://localhost/unused", history=True, sentry=False))


def test_shortcut_agrees_with_full_masking(describer: Describer) -> None:
    chance = random.Random(1)
    pieces = ["a", "7", " ", "-", "--token", "@", ".", "...", "/", "_", ":", "=", "'", "é", "Bearer abcdefgh1", "token"]
    names = ["order", "name", "key", "value", "password", "max_tokens", "token_id", "task", "args", "a=b"]
    scalars = [None, True, 0, -5, 2**53, 1.5, 1e22, float("nan"), 4711]

    def make_value() -> Any:
        return chance.choice([chance.choice(scalars), "".join(chance.choices(pieces, k=chance.randrange(3)))])

    taken = 0
    for _ in range(4000):
        args = [make_value() for _ in range(chance.randrange(3))]
        kwargs = {name: make_value() for name in chance.sample(names, chance.randrange(3))}
        hidden = chance.choice([{}, {}, {}, {"argsrepr": "(hidden)"}, {"kwargsrepr": "{'order': '***'}"}])
        message = build_message(describer, args, kwargs, **hidden)
        if is_plain(call := {"args": args, "kwargs": kwargs}, message.headers):
            taken += 1
            assert Masker(describer.harness, "any", build_view(message), message.headers).arguments == call
    assert 500 < taken < 3500


@pytest.mark.parametrize(("task", "name"), [("hinted", "pin"), ("named", "api_key")])
def test_flat_secret_is_masked_by_its_parameter(describer: Describer, task: str, name: str) -> None:
    assert read(describer, "ann", "s3cret", task=task) == ({"user": "ann", name: MASK}, False)


def test_value_that_the_producer_hid_is_masked(describer: Describer) -> None:
    message = build_message(describer, ["s3cret", 7], argsrepr="(<hidden>, 7)")
    assert describer.read_arguments("any", message) == ({"first": MASK, "2": 7}, False)


def test_long_argument_is_left_out_and_the_next_one_kept(describer: Describer) -> None:
    arguments, is_abridged = read(describer, "x" * 200_000, rows=list(range(5000)), order=4711)
    assert arguments == {
        "first": "(200,000 characters, not recorded)",
        "rows": "(28,890 characters, not recorded)",
        "order": 4711,
    }
    assert is_abridged


def test_arguments_beyond_the_total_length_are_left_out_except_short_scalars(describer: Describer) -> None:
    rows = [0] * 600
    arguments, is_abridged = read(describer, *[rows] * 40, order=4711, note="x" * 200)
    kept = [rows] * 5 + ["(1,800 characters, not recorded)"] * 35
    assert ([*arguments.values()], is_abridged) == ([*kept, 4711, "x" * 200], True)


def test_surplus_arguments_are_left_out(describer: Describer) -> None:
    arguments, is_abridged = read(describer, *range(1000))
    assert (len(arguments), is_abridged) == (MAX_ARGUMENTS, True)


def test_uuids_dates_and_decimals_become_text(describer: Describer) -> None:
    order = UUID(int=7)
    arguments, _ = read(describer, order, day=date(2027, 1, 2), price=Decimal("1.50"))
    assert arguments == {"first": str(order), "day": "2027-01-02", "price": "1.50"}


def test_pickled_message_is_read_from_its_reprs(describer: Describer) -> None:
    headers = build_message(describer, [4711], {"password": "s3cret"}).headers
    message = Message(pickle.dumps([[4711], {}, {}]), "application/x-python-serialize", "binary", headers, {}, "jobs")
    assert describer.read_arguments("any", message) == ({"first": 4711, "password": MASK}, True)


@pytest.mark.parametrize("body", [b"", b"\xff", b"7", b'{"task": "any", "args": 7}', b"[" * 100_000])
def test_unreadable_body_is_not_recorded(describer: Describer, body: bytes) -> None:
    assert describer.read_arguments("any", Message(body, "application/json", "utf-8", {}, {}, "jobs")) == (None, True)


def test_any_text_and_number_can_be_shown_as_json(describer: Describer) -> None:
    arguments, _ = read(describer, "\0\ud800", float("inf"), 10**400)
    assert json.dumps(arguments, allow_nan=False, ensure_ascii=False).encode()
    assert arguments["first"] == "\ufffd\ufffd"
