"""The search finds a run however its values are spelled, or says why it cannot."""

import json
import zlib

import pytest

from harness.features.history.batches import MAX_KEYS
from harness.features.history.search import Search
from harness.features.history.values import MAX_NESTED, build_keys
from tests.features.history.commands import find, shell  # noqa: F401
from tests.features.history.sample import CHECKOUT, record, run

USER = "6f1c2a9e-3b7d-4e58-9a10-c4d2e8f7b6a5"
ARGUMENTS = {
    "order_id": 4711,
    "paid": True,
    "coupon": None,
    "email": "ana@example.org",
    "title": "Blue mug",
    "price": 12.0,
    "users": [{"__type__": "uuid", "__value__": {"hex": USER.replace("-", "")}}],
    "cart": {"items": [{"sku": "A-1", "n": 2}], "shop_id": 88},
    "ids": [5, 6],
}
SPELLINGS = [
    *("paid=True", "paid=TRUE", "paid=true", "coupon=None", "coupon=null", "price=12", "price=12.00"),
    *("email='ana@example.org'", 'email="ana@example.org"', "'ana@example.org'", "email=“ana@example.org”"),
    *(USER, USER.upper(), f"users={USER.upper()}", f"UUID('{USER}')", USER.replace("-", ""), CHECKOUT.upper()),
    *("order_id = 4711", "order_id==4711", "order_id: 4711", "order_id:4711", "'order_id': 4711", " 4711 "),
    *("order_id=4711 paid=True", "order_id = 4711, paid = True", "4711 AND paid=True", "title='Blue mug' 4711"),
    *("Blue mug", "title=Blue mug", "A-1", "sku=A-1", "n=2", "cart.shop_id=88", "cart.items[0].n=2", "ids=6"),
    *("ids=[5, 6]", "ids=(5, 6)", "charge 4711", "task=shop.charge paid=True", f"task_id={CHECKOUT}"),
]
MISSES = ["paid=False", "order_id=4711 paid=False", "n=88", "refund 4711", "harge", "sku=A", "shop_id=2", ","]


def test_reported_arguments_match_each_spelling():
    def matches(words):
        return Search.parse(words).matches(ARGUMENTS, CHECKOUT, "shop.charge")

    assert [words for words in SPELLINGS if not matches(words)] == []
    assert [words for words in MISSES if matches(words)] == []


def test_recorded_run_is_found_by_each_spelling(place, shell):  # noqa: F811
    record(place.database, [run(CHECKOUT, task="shop.charge", arguments=ARGUMENTS), run("other")], together=1)
    commands = [(words,) for words in (*SPELLINGS, CHECKOUT[:13].upper())]
    commands += [("order_id", "=", "4711"), ("title=Blue mug", "paid=True"), ("--argument", "coupon = None")]
    commands += [("--task", "charge"), ("--job-id", CHECKOUT.upper())]
    assert [words for words in commands if find(shell, *words) != [CHECKOUT]] == []
    assert [words for words in MISSES if find(shell, words)] == []


def test_whole_task_name_is_not_taken_for_a_short_one(place, shell):  # noqa: F811
    record(place.database, [run("short", task="charge"), run("long", task="shop.charge", outcome="failed")])
    assert find(shell, "--task", "charge") == ["short"]
    assert find(shell, "--task", "charge", "--outcome", "failed") == []


def test_unsupported_search_names_the_cause(place, shell):  # noqa: F811
    record(place.database, [run("literal", arguments={"rule": "n>5"})])
    causes = {
        "order_id>5": "compare",
        "1 OR 2": "no OR",
        "email=ana*": "wildcards",
        "to='ana": "quote",
        "n=": "missing",
    }
    for words, cause in causes.items():
        assert cause in shell("runs", words, code=1).stderr
    assert find(shell, "n>5") == ["literal"]


@pytest.mark.parametrize("size", [MAX_NESTED, 600])
def test_nested_values_are_indexed_up_to_the_cap(size):
    wide = {f"a{n}": 900 + n for n in range(49)}
    keys = build_keys(run(CHECKOUT, arguments={"ids": list(range(size)), **wide}))
    assert len(keys) <= MAX_KEYS
    assert Search.parse(f"ids={MAX_NESTED - 1}").parts[0].keys & keys


def test_error_is_shown_and_stored_after_the_released_columns(place, shell):  # noqa: F811
    record(place.database, [run("a", outcome="retried", error_type="OSError", error="timed out")])
    assert "OSError: timed out" in shell("runs").stdout
    assert [(each["error_type"], each["error"]) for each in shell.json("runs")] == [("OSError", "timed out")]
    columns = json.loads(zlib.decompress(place.one("SELECT runs FROM core.run_batches")))
    assert columns[16:18] == [["OSError"], ["timed out"]]
