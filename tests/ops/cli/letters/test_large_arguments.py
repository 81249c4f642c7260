"""An argument is found and shown, however large the one before it is."""

import bz2
import cProfile
import json
import pickle
import zlib
from dataclasses import replace
from uuid import UUID

import pytest
from kombu.utils.json import dumps
from pydantic import SecretStr

from harness.arguments.message import build_view
from harness.ops.letters import reading
from tests.rigs.dead_letters import message


@pytest.fixture
def store(shell, place):
    @shell.harness.job(name="load", shared=False)
    def load(rows: list, shop_id: int, pin: SecretStr | None = None) -> None: ...

    @shell.app.task(name="plain", shared=False)
    def plain(rows, shop_id): ...

    def store(sent, payload=None):
        letter = place.dead(sent.headers["id"], sent.headers["task"], message=sent)
        view = json.dumps(payload or build_view(sent))
        place.run("UPDATE core.dead_letters SET payload = :view WHERE id = :id", view=view, id=letter)
        return letter

    return store


def build_rows(count):
    return [{"sku": f"sku-{number}", "name": "x" * 60} for number in range(count)]


def test_argument_after_a_large_one_is_found_shown_and_replayed(shell, store):
    rows = build_rows(2000)
    by_name = message("by-name", "load", rows=rows, shop_id=7, pin="dummy-4711")
    packed = message("packed", "load", rows=rows, shop_id=7)
    packed = replace(packed, body=zlib.compress(packed.body), headers=packed.headers | {"compression": "zlib"})
    dropped = {"args": [], "kwargs": {"rows": rows[:9], "…": "…"}}  # as earlier releases stored it
    ids = [
        store(message("new", "load", rows=rows, shop_id=7)),
        store(message("new-by-position", "load", [rows, 7])),
        store(by_name, dropped),
        store(message("by-position", "load", [rows, 7]), {"args": [rows[:9]], "…": "…"}),
        store(message("cut", "load", rows=rows, shop_id=7), {"args": [], "kwargs": {"rows": [], "sho…": "…"}}),
        store(packed, dropped),
        store(message("undecoded", "plain", [build_rows(20_000), 7])),
    ]
    store(message("other", "load", rows=rows, shop_id=8), dropped)

    listed = shell.json("dead-letters", "list", "--argument", "shop_id=7", "--error", "no answer")
    assert ([each["dead_letter_id"] for each in listed["dead_letters"]], listed["total"]) == (ids[::-1], 7)
    for letter in (ids[0], ids[2], ids[4], ids[5]):
        assert '"shop_id": 7' in shell("dead-letters", "show", letter).stdout
    assert shell.json("dead-letters", "show", ids[1])["arguments"]["args"][1] == 7
    assert shell.json("dead-letters", "list", "--argument", "pin=dummy-4711")["total"] == 0
    assert shell.json("dead-letters", "list", "--argument", "pin=dummy-4711", "--reveal")["total"] == 1
    assert shell.json("dead-letters", "replay", "--argument", "shop_id=7", "--yes")["replayed"] == 7


def pickled(job_id, *args, content_type="application/x-python-serialize", argsrepr=None):
    sent = message(job_id, "load")
    headers = sent.headers | {"argsrepr": argsrepr or repr(args), "kwargsrepr": "{}"}
    body = pickle.dumps((args, {}, {}))
    return replace(sent, body=body, content_type=content_type, content_encoding="binary", headers=headers)


def find(shell, pair, *more):
    listed = shell.json("dead-letters", "list", "--argument", pair, *more)
    return [each["dead_letter_id"] for each in listed["dead_letters"]][::-1], listed.get("unsearched", [])


def test_message_that_no_worker_has_decoded_is_searched(shell, store):
    packed = message("packed", "load", [[], 7])
    ids = [
        store(message("large", "load", rows=["x" * 1_100_000], shop_id=7, pin="dummy-4711")),
        store(replace(packed, body=bz2.compress(packed.body), headers=packed.headers | {"compression": "bzip2"})),
        store(pickled("pickled", [], 7, "dummy-4711")),
        store(message("cut", "load", [["x"], 7]), {"args": [["x"], "…"], "kwargs": {}}),
    ]
    store(message("other", "load", [["x" * 1_100_000], 8]))
    store(pickled("other-pickled", [], 8, "dummy-0815"))

    assert find(shell, "shop_id=7") == (ids, [])
    assert find(shell, "no_such_name=7") == ([], [])
    assert find(shell, "pin=dummy-4711") == find(shell, "pin=dummy-wrong")
    assert find(shell, "pin=dummy-4711", "--reveal") == ([ids[0], ids[2]], [])
    shown = shell("dead-letters", "show", ids[0], "--full").stdout
    assert ('"shop_id": 7' in shown, "dummy-4711" in shown) == (True, False)
    assert shell.json("dead-letters", "replay", "--argument", "shop_id=7", "--yes")["replayed"] == 4


def test_dead_letters_that_cannot_be_searched_are_named(shell, store):
    found = store(message("found", "load", [[], 7]))
    unsearched = [
        store(pickled("abbreviated", [1, 2], 7, argsrepr="([1, ...")),
        store(pickled("encrypted", [], 7, content_type="application/x-encrypted")),
        store(message("renamed", "old.load", [[], 7])),
    ]
    store(message("renamed-other", "old.load", [[], 8]))

    assert find(shell, "shop_id=7") == ([found], unsearched[:2])  # the arguments of an unknown task are masked
    assert find(shell, "shop_id=7", "--reveal") == ([found], unsearched)
    replay = ("dead-letters", "replay", "--argument", "shop_id=7", "--yes", "--reveal")
    assert "could not search 3 dead letters: 2, 3, 4." in shell(*replay, "--dry-run", code=4).stderr
    assert shell.json(*replay, code=4).items() >= {"replayed": 1, "unsearched": unsearched}.items()


@pytest.mark.parametrize("value", [2**60 + 1, UUID(int=2**100)])
def test_value_that_is_stored_in_another_form_is_found(shell, store, value):
    calls = [[[[], value], {}, {}], [[], {"rows": [], "shop_id": value}, {}], [[value, 8], {}, {}]]
    ids = [store(replace(message(f"job-{at}", "plain"), body=dumps(call).encode())) for at, call in enumerate(calls)]
    assert find(shell, f"shop_id={value}") == (ids[:2], [])


def test_page_of_a_search_masks_only_its_own_matches(shell, place, monkeypatch):
    for number in range(20):
        place.dead(f"job-{number}")
    built = []
    masker = reading.Masker
    monkeypatch.setattr(reading, "Masker", lambda *given: built.append(given) or masker(*given))
    page = shell.json("dead-letters", "list", "--argument", "account=7", "--limit", 2)
    assert (page["total"], page["next"], len(built)) == (20, 19, 6)


def test_page_does_not_mask_arguments_that_no_error_quotes(shell, store):
    def count_calls():
        with cProfile.Profile() as profile:
            shell.json("dead-letters", "list", "--limit", 1)
        return sum(each.callcount for each in profile.getstats() if not isinstance(each.code, str))

    store(message("small", "load", rows=build_rows(1), shop_id=7))
    count_calls()  # imports the command
    small = count_calls()
    store(message("large", "load", rows=build_rows(10_000), shop_id=7))
    assert count_calls() < small + 2000


@pytest.mark.parametrize(
    ("row", "quoted"),
    [
        ({"password": "dummy-4711"}, "dummy-4711"),
        ({"password": 4711}, "4711"),
        ({"password": "dummy 4711"}, "dummy+4711"),
        ({"password": "dummy/4711"}, "dummy%2F4711"),
        ({"password": "dummy'4711"}, "dummy''4711"),
        ({"password": "dummy\n4711"}, "dummy\\n4711"),
        ({"password": "dummy-4711-and-more"}, "dummy-4711..."),
        ({"secrets": {"4711@example.org": 1}}, "4711@example.org"),
        ({"link": "https://user:dummy-4711@example.org"}, "dummy-4711"),
        ({"note": "use ghp_dummy4711dummy4711dummy"}, "xghp_dummy4711dummy4711dummy"),
    ],
)
def test_page_masks_a_secret_that_an_error_quotes_from_a_large_argument(shell, store, place, row, quoted):
    store(message("large", "load", rows=[*build_rows(500), row], shop_id=7))
    place.run("UPDATE core.dead_letters SET error_message = :text", text=f"rejected {quoted} today")
    [listed] = shell.json("dead-letters", "list")["dead_letters"]
    assert listed["error_message"].startswith("rejected ")
    assert "4711" not in listed["error_message"]
