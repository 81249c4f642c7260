"""What a sender hid, a serializer encrypted or a text embeds stays masked, and a search does not confirm it."""

import json
import pickle
import zlib
from dataclasses import replace
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import UUID

import pytest
from celery.utils.saferepr import saferepr
from hypothesis import example, given, settings
from hypothesis import strategies as st
from kombu.utils.json import dumps

from harness.arguments.message import Message, jsonable
from harness.arguments.redaction import MASK, mask_by_name, mask_by_repr, mask_text
from harness.failures.failure import Failure, Kind, Reason
from harness.jobs.masking import Masker
from harness.ops.access.identity import Permission
from harness.ops.letters.causes import CauseReader
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import arrival, message

DEEP = {"a": {"b": {"c": {"card": "4242"}}}}
RANDOM = "dummy7Qx2Lm9Zk4Vb8Nc1Rt5"


@pytest.mark.parametrize(
    ("args", "shown", "masked"),
    [
        ([DEEP], "(...)", [MASK]),
        ([7, DEEP], "(7, {...})", [7, MASK]),
        ([7, [DEEP]], "(7, [...])", [7, MASK]),
        ([Decimal("1.50"), Decimal("99.10")], "(Decimal('1.50'), '***')", ["kept", MASK]),
        ([Decimal("99.10")], "(Decimal('***'),)", [MASK]),
        ([date(2027, 1, 2), date(1990, 3, 4)], "(datetime.date(2027, 1, 2), <hidden>)", ["kept", MASK]),
        ([UUID(int=1), UUID(int=2)], f"({UUID(int=1)!r}, '***')", ["kept", MASK]),
        ([b"shown", b"hidden"], "(b'shown', b'***')", ["kept", MASK]),
        ([7, 7, True], "(7, '***', '***')", [7, MASK, MASK]),
        ([7, {"ann@example.org": 1}], "(7, '***')", [7, MASK]),
        (["x" * 2000, "4242"], repr(("x" * 2000, "***")), ["kept", MASK]),
        (["a... " * 200, "4242"], repr(("a... " * 200,)), ["kept", MASK]),
        (["4242424242424242"], "('4242...',)", [MASK]),
        (["4242 4242 4242"], "('4242...',)", [MASK]),
        (["4242", DEEP], saferepr(("***", DEEP)), [MASK, {"a": {"b": MASK}}]),
        ([7, "4242"], "order 7", [7, MASK]),
    ],
    ids=lambda each: str(each)[:30],
)
def test_own_repr_shows_only_what_it_spells_out(args, shown, masked):
    view = json.loads(dumps(args))
    expected = [value if mask == "kept" else mask for value, mask in zip(view, masked, strict=True)]
    assert mask_by_repr(view, shown, 1024) == expected


TEXT = st.lists(st.sampled_from([*"ab '\"\\,:()[]{}<>.\n", "x" * 300, "word " * 90]), max_size=5).map("".join)
SCALARS = TEXT | st.integers() | st.floats(allow_nan=False) | st.uuids() | st.dates() | st.booleans() | st.none()
VALUES = st.recursive(
    SCALARS,
    lambda inner: st.lists(inner) | st.tuples(inner) | st.dictionaries(st.text("abc", min_size=1), inner),
    max_leaves=8,
)


@settings(derandomize=True, max_examples=300, deadline=None)
@given(st.lists(VALUES, max_size=4))
@example([datetime(2027, 1, 2, tzinfo=UTC)] * 40)
@example([b"it's", b"\xff" * 2000, 7])
@example([{1: "a", None: "b"}, "C:\\", "after"])
def test_repr_from_celery_or_sql_hides_nothing(args):
    view = json.loads(dumps(args))
    assert mask_by_repr(view, saferepr(tuple(args), 1024), 1024) == view
    plain = jsonable(args)
    assert mask_by_repr(plain, json.dumps(plain, ensure_ascii=False)[:1024], 1024) == plain


@pytest.mark.parametrize(
    "text",
    [
        '<a href="https://example.org/a?user=7&amp;token=dummy">',
        "https://example.org/#access_token=dummy&state=1",
        "https://s3.example.org/a?X-Amz-Expires=60&X-Amz-Signature=dummydummy",
        "https://blob.example.org/a?sv=1&sig=dummy%2Bdummy%3D",
        "https://example.org/callback?code=dummydummy",
        f"Open https://example.org/accounts/MQ/{RANDOM}/ today",
        f"https://example.org/a?t={RANDOM}==",
        f"https://{RANDOM}@example.org/repo.git",
        f"Max retries exceeded with url: /services/T0/{RANDOM} (Caused by",
        "https://example.org/reset/MQ/dummy1-0123456789abcdef0123456789abcdef/",
        "/login?next=%2Freset%3Ftoken%3Ddummy",
        '{"body": "{\\"token\\": \\"dummy\\"}"}',
        '<input type="hidden" name="csrf_token" value="dummy">',
        "<wsse:Password>dummy</wsse:Password>",
        "Your password is: dummy-1",
        "rejected eyJdummydummy.dummy.dummy",
        "rejected sk_" + "test_dummydummydummydummy",
        "-----BEGIN PRIVATE" + " KEY-----\ndummy\n-----END PRIVATE KEY-----",
        "Cookie sessionid=dummy; theme=dark",
    ],
)
def test_credential_in_text_is_masked(text):
    assert "dummy" not in mask_text(text)


@pytest.mark.parametrize(
    "text",
    [
        "https://example.org/orders/0b7c3f52-91e4-4d0a-b6a8-5f2e1c7d9a34?page=2&code=DE",
        "https://example.org/blog/ten-ways-to-bake-bread-in-2027/AnnualReportOfTheCompany.pdf",
        "def log_in(user: str, password: str): Basic authentication failed",
    ],
)
def test_ordinary_link_or_code_is_unchanged(text):
    assert mask_text(text) == text


def test_names_that_sentry_scrubs_are_masked():
    scrubber = pytest.importorskip("sentry_sdk.scrubber", reason="sentry-sdk 3 scrubs no argument by default")
    names = [*scrubber.DEFAULT_DENYLIST, *scrubber.DEFAULT_PII_DENYLIST]
    assert mask_by_name(dict.fromkeys(names, "dummy")) == dict.fromkeys(names, MASK)


def test_pickled_body_is_not_shown_if_its_repr_hides_a_value(console):
    body = pickle.dumps([(7, "dummy-card"), {}, {}])
    sent = Message(
        body, "application/x-python-serialize", "binary", {"argsrepr": "(7, 'XXXX')", "kwargsrepr": "{}"}, {}, "q"
    )
    assert b"dummy" not in Masker.for_message(console.harness, "pay", sent).message(sent).body


PICKLED = pickle.dumps([(7, "dummy-card", "shown", DEEP), {}, {}])
LONG = "dummy-" + "z" * 30_000


def build_message(body, shown, **headers):
    content_type = "application/json" if body.startswith(b"[[") else "application/x-python-serialize"
    headers |= {"id": "e", "task": "pay", "argsrepr": shown, "kwargsrepr": "{}"}
    return Message(body, content_type, "binary", headers, {}, "q")


@pytest.mark.parametrize(
    ("sent", "quoted"),
    [
        (build_message(PICKLED, "(7, '***')"), "dummy-card"),
        (build_message(PICKLED, "(...)"), "dummy-card"),
        (build_message(zlib.compress(PICKLED), "(7, 'hidden')", compression="application/x-gzip"), "dummy-card"),
        (build_message(dumps([["dummy-card", "x" * 1_100_000], {}, {}]).encode(), "('***',)"), "dummy-card"),
        (build_message(dumps([[{"dummy-@example.org": 1}], {}, {}]).encode(), "('***',)"), "dummy-@example.org"),
        (build_message(dumps([[LONG], {}, {}]).encode(), "('***',)"), LONG),
    ],
    ids=["pickle", "ellipsis", "compressed", "large", "key", "long"],
)
def test_error_that_quotes_a_hidden_value_is_masked_until_revealed(console, place, sent, quoted):
    traceback = f'  File "shop.py", line 3, in pay\nRejected: {quoted} is closed'
    failure = Failure(Kind.transient, "Rejected", f"{quoted} is closed", traceback, "f").to_dict()
    with place.database.begin() as session:
        history = {"attempts": 1, "deliveries": 1, "failures": [failure], "payload": None}
        place.store.dead_letters.write(session, arrival("e", message=sent), reason=Reason.exhausted, **history)
    client = console.client(*Permission)
    for path in ("/dead-letters/1", "/api/v1/dead-letters", "/api/v1/dead-letters/1"):
        response = client.get(path)
        assert (response.status_code, "dummy-" in response.text) == (200, False), path
    assert "line 3, in pay" in response.text
    assert "dummy-" in client.get("/api/v1/dead-letters/1?reveal=true").text


def test_error_of_a_pickled_message_with_celerys_repr_is_shown(console):
    shown = saferepr(pickle.loads(PICKLED)[0])
    for sent in (
        build_message(PICKLED, shown),
        build_message(zlib.compress(PICKLED), shown, compression="application/x-gzip"),
    ):
        assert Masker.for_message(console.harness, "pay", sent).scrub("it is closed") == "it is closed"


def test_reprs_of_an_encrypted_message_are_masked_until_revealed(console, place):
    headers = {"id": "e", "task": "pay", "argsrepr": "('dummy-iban',)", "kwargsrepr": "{}"}
    sent = Message(b"gAAAAAB", "application/x-fernet", "utf-8", headers, {}, "q")
    failure = Failure(Kind.transient, "Rejected", "dummy-iban is closed", "", "f").to_dict()
    with place.database.begin() as session:
        history = {"attempts": 1, "deliveries": 1, "failures": [failure], "payload": None}
        place.store.dead_letters.write(session, arrival("e", message=sent), reason=Reason.exhausted, **history)
        place.store.inbox.add(session, arrival("w", message=sent), delay=60)
    client = console.client(*Permission)
    for path in ("/dead-letters/1", "/api/v1/dead-letters", "/api/v1/dead-letters/1", "/api/v1/inbox", "/jobs?id=w"):
        response = client.get(path)
        assert (response.status_code, "dummy-" in response.text) == (200, False), path
    assert "dummy-iban" in client.get("/api/v1/dead-letters/1?reveal=true").text


@pytest.fixture
def shell(place):
    """A shell with one dead letter, whose passcode is masked by name and whose card is hidden by its repr."""
    sent = message("a", "pay", passcode="dummy-1", card="dummy-2", account=7)
    shown = "{'passcode': 'dummy-1', 'card': '***', 'account': 7}"
    dead = arrival("a", message=replace(sent, headers=sent.headers | {"kwargsrepr": shown}))
    failure = Failure(Kind.transient, "Rejected", "dummy-2 is closed", "", "f").to_dict()
    history = {"attempts": 1, "deliveries": 1, "failures": [failure], "payload": None}
    with place.database.begin() as session:
        place.store.dead_letters.write(session, dead, reason=Reason.exhausted, **history)
    made = Shell(place.url)
    yield made
    made.close()


def count(place, action):
    return place.one("SELECT count(*) FROM core.audit_log WHERE action = :action", action=action)


def test_command_confirms_a_masked_value_only_with_an_audited_reveal(shell, place):
    assert "--reveal" in shell("dead-letters", "list", "--argument", "passcode=dummy-1", code=1).stderr
    assert shell.json("dead-letters", "list", "--argument", "card=dummy-2")["total"] == 0
    assert shell.json("dead-letters", "replay", "--dry-run", "--argument", "card=dummy-2", code=3)["matched"] == 0
    assert shell.json("dead-letters", "list", "--argument", "account=7")["total"] == 1
    assert count(place, "revealed") == 0
    for guess, total in (("passcode=dummy-1", 1), ("passcode=wrong", 0), ("card=dummy-2", 1)):
        assert shell.json("dead-letters", "list", "--argument", guess, "--reveal")["total"] == total
    assert count(place, "revealed") == 3
    assert "dummy" not in str(place.run("SELECT details FROM core.audit_log"))


@pytest.mark.parametrize(
    "path",
    [
        "/api/v1/dead-letters?argument=passcode:wrong",
        "/api/v1/dead-letters?argument=card:dummy-2",
        "/api/v1/dead-letters?argument=card:dummy-2&before=1",
        "/api/v1/dead-letters?error=dummy-2",
        "/jobs?id=card=dummy-2",
    ],
)
def test_search_for_a_masked_value_is_audited_as_a_reveal(shell, console, place, path):
    console.client(Permission.view).get(path)
    assert count(place, "revealed") == 0
    console.client(*Permission).get(path)
    assert count(place, "revealed") == 1


def test_search_of_causes_does_not_match_a_masked_value(shell, console):
    shell("dead-letters", "causes")
    causes = CauseReader(console.reader(*Permission))
    assert [len(causes.find(words=words)) for words in ("is closed", "dummy-2")] == [1, 0]


def test_list_command_is_audited(shell, place):
    shell("dead-letters", "list", "--actor", "ann")
    [entry] = place.run("SELECT actor, details FROM core.audit_log WHERE action = 'viewed'")
    assert tuple(entry) == ("ann", {"dead_letter_ids": [1]})


def test_metrics_escape_a_control_character(shell, place):
    place.dead("b", "pay\x1b[2J")
    shell("dead-letters", "causes")
    printed = shell("metrics", code=None).stdout_bytes
    assert (b"\x1b" in printed, b"pay\\\\x1b[2J" in printed) == (False, True)
