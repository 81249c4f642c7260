from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest
from kombu.serialization import loads

from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import Place, message


def test_enqueue_creates_job(shell: Shell, place: Place) -> None:
    words = ("enqueue", "pay", "--kwargs", '{"account": 7}', "--job-id", "order-1")
    assert shell(*words, "--delay", "2h", "--priority", 3, "--tenant", "acme").stdout == "order-1 enqueued\n"
    row = place.waiting("order-1")
    assert (row.priority, row.tenant, row.message.queue) == (3, "acme", "celery")
    assert json.loads(row.message.body)[:2] == [[], {"account": 7}]
    assert row.available_at > datetime.now(UTC) + timedelta(hours=1)
    assert shell.json(*words) == {"job_id": "order-1", "state": "waiting"}
    shell("enqueue", "pay", "--args", "[7]", "--job-id", "when", "--eta", "2040-01-31T09:00:00+01:00")
    assert place.waiting("when").available_at == datetime(2040, 1, 31, 8, tzinfo=UTC)


@pytest.mark.parametrize(
    ("words", "code", "expected_text"),
    [
        (("nothing",), 1, "Its jobs: "),
        (("pay",), 1, "account"),
        (("pay", "--kwargs", "[]"), 2, "not a JSON object"),
        (("pay", "--args", "{"), 2, "not valid JSON"),
        (("pay", "--args", "[" * 100_000), 2, "not valid JSON: it is nested too deeply"),
        (("pay", "--args", "[7]", "--eta", "soon"), 2, "ISO 8601"),
        (("pay", "--args", "[7]", "--eta", "2040-01-31T09:00:00"), 1, "time zone"),
        (("pay", "--args", "[7]", "--delay", "1h", "--eta", "2040-01-31T09:00:00Z"), 1, "Pass only one"),
        (("pay", "--args", "[8]", "--job-id", "taken"), 1, "other arguments"),
    ],
)
def test_enqueue_rejects_invalid_input(
    shell: Shell, place: Place, words: tuple[str, ...], code: int, expected_text: str
) -> None:
    shell("enqueue", "pay", "--args", "[7]", "--job-id", "taken")
    assert expected_text in " ".join(shell("enqueue", *words, code=code).stderr.split())
    assert place.one("SELECT count(*) FROM core.inbox") == 1


def test_enqueue_refuses_the_masks_that_show_hands_out(shell: Shell, place: Place) -> None:
    @shell.harness.job(name="call", shared=False)
    def call(token: str, note: str, stars: str) -> None: ...

    real = {"token": "dummy-1234", "note": "use **sk_test_0123456789abcdefgh**", "stars": "*" * 10}
    letter = place.dead("a", "call", message=message("a", "call", **real))
    place.run("UPDATE core.dead_letters SET payload = :it", it=json.dumps({"args": [], "kwargs": real}))
    shown = shell.json("dead-letters", "show", letter)
    assert sorted(shown["masked_arguments"]) == ["/kwargs/note", "/kwargs/token"]
    assert shell.json("dead-letters", "show", letter, "--reveal")["masked_arguments"] == []

    words = ("enqueue", "call", "--job-id", "b", "--literal", "/kwargs/stars", "--kwargs")
    refused = shell(*words, json.dumps(shown["arguments"]["kwargs"]), code=1).stderr
    assert all(place in refused for place in shown["masked_arguments"])
    assert place.waiting("b", "call") is None
    shell(*words, json.dumps(real | {"note": "*" * 40}))
    assert json.loads(place.waiting("b", "call").message.body)[1] == real | {"note": "*" * 40}


def test_enqueue_keeps_every_digit_of_a_decimal(shell: Shell, place: Place) -> None:
    @shell.harness.job(name="book", shared=False)
    def book(amount: Decimal, rate: float) -> None: ...

    shell("enqueue", "book", "--job-id", "a", "--args", "[12345678901234567.10, 1.10]")
    amount, rate = loads(place.waiting("a", "book").message.body, "application/json", "utf-8")[0]
    assert (str(amount), rate) == ("12345678901234567.10", 1.1)
