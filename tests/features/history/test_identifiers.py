"""`history="ids"` keeps identifiers, and the other settings choose how much of each task is recorded."""

import pickle
from contextlib import closing
from dataclasses import replace
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import UUID

import pytest
from celery import Celery

from harness import Harness
from harness.arguments.redaction import MASK
from harness.core.errors import ConfigError
from harness.features.history.batches import PackedRuns, unpack
from harness.features.history.describe import Describer
from harness.features.history.values import RunFilter, StoredRun, build_keys
from tests.features.history.describing import build_message, read
from tests.ops.cli.conftest import Shell

ORDER = UUID(int=7)
RUN = StoredRun("a", "any", 1, "jobs", "w", "completed", datetime(2027, 1, 2, tzinfo=UTC))


def make(history="ids", **settings):
    app = Celery("shop", broker="memory://", set_as_current=False)

    @app.task(name="any", shared=False)
    def takes_anything(**named): ...

    @app.task(name="mail", shared=False)
    def mail(order_id, body, pin=None, *phones): ...

    url = "postgresql://localhost/unused"
    return Describer(Harness(app, database_url=url, history=history, sentry=False, **settings))


@pytest.fixture(scope="module")
def ids():
    return make()


@pytest.mark.parametrize(
    "kwargs",
    [
        {"paid": True, "coupon": None, "user_id": 699, "order": str(ORDER), "tags": []},
        {"id": "a-1", "pk": "7", "orderId": "o:1", "userIDs": ["u.1", "u.2"], "slug": "red-shoes", "skus": ["X_1"]},
        {"order": {"lines": [{"sku": "A-1", "id": 2}], "CustomerId": "c1", "user_ids": [[1], 2], "of": str(ORDER)}},
        {"user_ids": [1, 2]},
    ],
)
def test_identifiers_are_kept(ids, kwargs):
    assert read(ids, **kwargs) == (kwargs, False)


@pytest.mark.parametrize(
    ("name", "value", "recorded"),
    [
        ("body", "hello", "<str>"),
        ("user_id", "ann@example.org", "<str>"),
        ("user_id", "a" * 65, "<str>"),
        ("user_id", "a\n", "<str>"),
        ("paid", "yes", "<str>"),
        ("income", 84000, "<int>"),
        ("users", [1, 2], "<list>"),
        ("latitude", 52.5, "<float>"),
        ("price", Decimal("1.50"), "<decimal>"),
        ("day", date(2027, 1, 2), "<date>"),
        ("file_id", b"abc", "<bytes>"),
        *((name, 1234, "<int>") for name in ("sms_code", "pin", "cvv2", "cvvNumber", "phonenumber", "cardNo", "ssn")),
        *((name, "a1", "<str>") for name in ("session_id", "secretId", "national_id", "tax_ids", "passport_id")),
        ("reset_key", ORDER, "<str>"),
        ("codes", [1, 2], "<list>"),
        ("card", {"number": 4242, "id": "c1"}, {"number": "<int>", "id": "<str>"}),
        ("fields", [["pin", 1234]], "<list>"),
        ("field", {"name": "pin", "value": 1234}, {"name": "<str>", "value": "<int>"}),
        ("scores", {"ann@example.org": 1, "SAVE20": 2, "Ann": 3, "4915112345": 4, "a3f9c2e1": 5}, "<dict>"),
        ("scores", {"ann@example.org": 1, "total": 1}, {"total": "<int>", "…": "<omitted>"}),
        (
            "event",
            {"user_id": 7, "pulse": 61, "pregnant": True},
            {"user_id": 7, "pulse": "<int>", "pregnant": "<bool>"},
        ),
        ("events", [{"id": 7, "cycle": {"days": [14, 15]}}], [{"id": 7, "cycle": {"days": "<list>"}}]),
        ("then", {"task": "mail", "args": [1, "a", 1234], "kwargs": {}}, "<dict>"),
    ],
    ids=str,
)
def test_other_value_is_recorded_as_its_type(ids, name, value, recorded):
    assert read(ids, **{name: value}) == ({name: recorded}, True)


def test_positional_arguments_are_named_by_the_signature(ids):
    arguments, _ = read(ids, ORDER, "hello", 1234, 4915112345, task="mail", token=7, **{"ann@example.org": 1})
    expected = {"order_id": str(ORDER), "body": "<str>", "pin": "<int>", "4": "<int>"}
    assert arguments == expected | {"token": MASK, "…": "<omitted>"}


def test_pickled_message_is_reduced(ids):
    message = build_message(ids, [ORDER, "hello", 1234])
    message = replace(message, body=pickle.dumps([]), content_type="application/x-python-serialize")
    assert ids.read_arguments("mail", message)[0] == {"order_id": str(ORDER), "body": "<str>", "pin": "<int>"}


def test_setting_adds_and_excludes_names():
    describer = make(history_identifiers=["order_code", "password", "!patient*"])
    arguments, _ = read(describer, orderCode="A1", password="a", patient_id=7, patient={"id": 7})
    assert arguments == {"orderCode": "A1", "password": MASK, "patient_id": "<int>", "patient": "<dict>"}


def test_added_name_keeps_a_nested_number():
    arguments, _ = read(make(history_identifiers=["order", "paid"]), event={"order": 7, "paid": True, "weight": 70})
    assert arguments == {"event": {"order": 7, "paid": True, "weight": "<int>"}}


@pytest.mark.parametrize("history", [True, "ids"])
@pytest.mark.parametrize(
    "build", [lambda text: text, str.encode, list, lambda text: {"a": text}, lambda text: text.replace("x", "é'")]
)
def test_identifier_beside_a_huge_argument_is_found(history, build):
    describer = make(history)
    huge = build("x" * 1_500_000)
    for args, kwargs in [((5005, huge), {}), ((), {"order_id": 5005, "body": huge})]:
        run = RUN._replace(arguments=read(describer, *args, task="mail", **kwargs)[0])
        assert RunFilter(words="order_id=5005").select([run]) == [0]


@pytest.mark.parametrize("shown", ["('***', 'xxx...')", "(...)", "hidden"])
def test_value_that_a_producer_hides_beside_a_huge_argument_is_not_recorded(shown):
    describer = make(True)
    message = build_message(describer, (5005, "x" * 1_500_000), argsrepr=shown)
    assert describer.read_arguments("mail", message)[0] is None


@pytest.mark.parametrize(
    ("history", "settings", "body"),
    [
        (True, {}, "hello"),
        (True, {"history_arguments": ["*", "!mail"]}, "<str>"),
        (True, {"history_arguments": []}, "<str>"),
        ("IDs", {}, "<str>"),
        ("ids", {"history_arguments": ["mail"]}, "hello"),
        ("ids", {"history_arguments": ["mail"], "history_no_arguments": ["m*"]}, None),
        (False, {"history_arguments": ["mail"]}, None),
    ],
)
def test_settings_choose_the_detail(history, settings, body):
    arguments, _ = read(make(history, **settings), 7, "hello", task="mail")
    assert arguments == (body and {"order_id": 7, "body": body})


def test_map_of_a_reduced_task_is_reduced():
    describer = make(True, history_arguments=["*", "!mail"])
    kwargs = {"task": {"task": "mail", "args": [], "kwargs": {}}, "it": [[7, "hello", 1234]]}
    message = build_message(describer, (), kwargs)
    assert describer.read_arguments("celery.starmap", message) == ({"task": "<dict>", "it": "<list>"}, True)


@pytest.mark.parametrize("content_type", ["application/x-fernet", "application/json"])
@pytest.mark.parametrize(("patterns", "is_recorded"), [(None, False), (["*"], False), (["*", "mail"], True)])
def test_encrypted_message_is_recorded_only_for_a_named_task(content_type, patterns, is_recorded):
    describer = make(True, history_arguments=patterns)
    message = replace(build_message(describer, [7, "hello"]), body=b"gAAAAAB", content_type=content_type)
    assert describer.read_arguments("mail", message)[0] == ({"order_id": 7, "body": "hello"} if is_recorded else None)


@pytest.mark.parametrize(
    ("settings", "said"),
    [({"history": "all"}, '"ids", True or False'), ({"history_arguments": "*"}, "list of task name patterns")],
)
def test_invalid_setting_names_the_fix(settings, said):
    with pytest.raises(ConfigError, match=said):
        _ = make(**settings).harness.settings


def test_type_is_neither_indexed_nor_found():
    run = RUN._replace(arguments={"body": "<str>"})
    assert build_keys(run) == build_keys(RUN)
    assert RunFilter(words="body=<str>").select([run]) == []


def test_lone_surrogate_in_a_name_is_replaced_when_written_and_when_read():
    assert read(make(True), **{"a\ud800": "x" * 3000})[0] == {"a\ufffd": "(3,000 characters, not recorded)"}
    stored = PackedRuns.of([RUN._replace(arguments={"a\ud800": "😀"})], RUN.finished_at, ())
    assert unpack(stored.data, RUN.finished_at)[0].arguments == {"a\ufffd": "😀"}


@pytest.mark.parametrize("words", [["account=7"], ["--argument", "account=7"]])
def test_command_says_that_a_searched_name_is_not_recorded(database, words):
    with closing(Shell(database, history="ids")) as shell:
        output = shell("runs", *words, code=None).stdout
    assert 'does not record account. To find later runs by it, pass history_identifiers=["account"]' in output
