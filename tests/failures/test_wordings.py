"""Messages are grouped by their wording, and their values are told from it by their rarity."""

from collections import Counter
from itertools import islice, product
from uuid import UUID

import pytest

from harness.failures.wordings import VALUE, choose_example, group_messages, keep_words

VALUES = {
    "numbers": [str(number) for number in range(390, 560)],  # includes both status codes
    "uuids": [str(UUID(int=number * 7**40)) for number in range(170)],
    "few accounts": [f"account-{number % 20}" for number in range(170)],
    "few hosts": [f"{'abcdefghijklmnopqrst'[number % 20]}.example.org" for number in range(170)],
    "addresses": ["".join(name) + "@example.org" for name in islice(product("abcdef", repeat=3), 170)],
}


def describe(messages):
    counts = Counter(messages)
    return [
        (keep_words(*choose_example(group)).replace(VALUE, "…"), sum(counts[each] for each in group))
        for group in group_messages(counts, names=True)
    ]


@pytest.mark.parametrize("kind", VALUES)
@pytest.mark.parametrize("template", ["HTTP {status} for {value}", "{value}: status {status}"])
def test_statuses_stay_apart_whatever_the_values(kind, template):
    messages = [template.format(status=503 if at < 110 else 401, value=value) for at, value in enumerate(VALUES[kind])]
    assert describe(messages) == [(template.format(status=code, value="…"), n) for code, n in ((503, 110), (401, 60))]


def test_single_different_message_keeps_its_words():
    messages = [*(f"HTTP 503 for order {number}" for number in range(200)), "HTTP 401 for order 1000"]
    assert describe(messages) == [("HTTP 503 for order …", 200), ("HTTP 401 for order 1000", 1)]


def test_many_wordings_do_not_merge_status_codes():
    messages = ["HTTP 503"] * 9 + ["HTTP 401"] * 8 + [f"no {letter * 3}" for letter in "abcdefghijklmnop"] * 2
    assert describe(messages) == [("no …", 32), ("HTTP 503", 9), ("HTTP 401", 8)]


def test_no_messages_have_no_groups():
    assert group_messages({}) == []
