"""Secrets are masked on every surface, revealed only on request, and replayed exactly."""

import json
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated, NamedTuple, TypeVar
from uuid import UUID

import pytest
import sentry_sdk
from celery import Celery
from celery.utils.saferepr import saferepr
from hypothesis import example, given, settings
from hypothesis import strategies as st
from kombu.compression import compress
from kombu.serialization import dumps as serialize
from kombu.utils.json import dumps
from pydantic import BaseModel, Field, SecretStr, TypeAdapter, ValidationError

from harness.arguments.message import Message, build_view, jsonable
from harness.arguments.redaction import MASK, build_scrubber, mask_by_hint, mask_by_name, mask_by_repr
from harness.arguments.reprs import with_reprs
from harness.brokers.messages import unpacked_body
from harness.failures.failure import Failure, Kind, Reason, classify
from harness.jobs.masking import Masker
from harness.observe.reports import build_event, send_to_sentry
from harness.ops.access.identity import Permission
from harness.ops.jobs.running import RunningJob
from harness.ops.letters.causes import count_causes
from harness.outcomes.outcome import Dead
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import SERVICE, arrival, message

KEY, CARD, TOKEN = "dummy-api-key", "dummy-card", "dummy-header"


def charge(key: SecretStr, card: str, cents: int) -> None: ...


def take_anything(**named): ...


@pytest.fixture
def sent(console, place):
    """A dead letter and a waiting job whose arguments, headers and errors contain secrets."""
    console.harness.job(name="charge", shared=False)(charge)
    sent = message("c-1", "charge", [KEY], card=CARD, cents=500)
    headers = {"argsrepr": repr((KEY,)), "kwargsrepr": "{'card': '***', 'cents': 500}", "x-gitlab-token": TOKEN}
    sent = replace(sent, headers=sent.headers | headers)
    failure = Failure(Kind.transient, "Declined", f"{CARD} declined", f"Declined: {KEY!r}", "f").to_dict()
    history = {"attempts": 1, "failures": [failure | {"at": "2026-01-01T10:00:00+00:00"}]}
    with place.database.begin() as session:
        dead, waiting = (arrival(job_id, "charge", message=sent, tenant="acme") for job_id in ("c-1", "c-2"))
        place.store.dead_letters.write(session, dead, reason=Reason.exhausted, deliveries=1, payload=None, **history)
        place.store.audit.write(session, service=SERVICE, actor="w", action="dead_lettered", letter_id=1)
        place.store.inbox.add(session, waiting, fresh=True, delay=60, **history)
    count_causes(place.database, place.store, SERVICE)
    return sent


def count(place, action):
    return place.one("SELECT count(*) FROM core.audit_log WHERE action = :action", action=action)


@pytest.mark.slow
def test_console_masks_secrets_and_audits_payload_reads(console, place, sent):
    client = console.client(*Permission)
    audited = ["/dead-letters", "/dead-letters/1?do=change", "/causes/1", "/jobs?id=c-1", "/jobs?id=c-2", "/jobs?id=c-"]
    audited += [
        f"/api/v1/{path}" for path in ("dead-letters", "dead-letters/1", "dead-letters/1/form", "inbox", "jobs/c-2")
    ]
    for path in [*audited, "/", "/causes", "/causes/1?do=discard", "/inbox?for=attempt", "/api/v1/causes"]:
        before, text = count(place, "viewed"), client.get(path).text
        assert (MASK in text, "dummy-" in text) == (True, False), path
        assert path not in audited or count(place, "viewed") > before, path
    assert count(place, "revealed") == 0
    assert KEY in client.get("/api/v1/dead-letters/1?reveal=true").text
    assert CARD in client.post("/dead-letters/1", data={"act": "reveal"}).text
    assert client.get("/api/v1/dead-letters/1/message").content == sent.body
    assert count(place, "revealed") == 3
    assert console.client(Permission.view).get("/api/v1/dead-letters/1?reveal=true").status_code == 403
    assert client.post("/api/v1/dead-letters/1/retry").status_code == 202
    assert place.waiting("c-1", "charge").message == sent


def test_cli_masks_secrets_and_audits_payload_reads(place, sent):
    shell = Shell(place.url)
    shell.harness.job(name="charge", shared=False)(charge)
    audited = ["dead-letters show 1 --full", "job c-2 --full", "audit show 1"]
    for command in [*audited, "dead-letters list", "dead-letters causes", "inbox", "job c-1"]:
        for flags in ([], ["--json"]):
            before, text = count(place, "viewed"), shell(*command.split(), *flags).stdout
            assert (MASK in text, "dummy-" in text, KEY.encode().hex() in text) == (True, False, False), command
            assert command not in audited or count(place, "viewed") == before + 1, command
    for command in audited[:3]:
        assert KEY in shell(*command.split(), "--reveal").stdout
    assert count(place, "revealed") == 3
    shell.close()


def test_arguments_of_a_task_that_the_operators_process_lacks_are_masked_until_revealed(start, place, sent):
    client, shell = start().client(*Permission), Shell(place.url)
    place.run("""UPDATE core.dead_letters SET payload = CAST(:view AS jsonb)""", view=json.dumps(build_view(sent)))
    for path in ("/dead-letters/1", "/causes/1", "/jobs?id=c-2", "/api/v1/dead-letters", "/api/v1/inbox"):
        text = client.get(path).text
        assert (MASK in text, "dummy-" in text) == (True, False), path
    assert KEY in client.get("/api/v1/dead-letters/1?reveal=true").text
    for command in ("dead-letters show 1 --full", "job c-2 --full", "audit show 1"):
        assert "dummy-" not in shell(*command.split()).stdout + shell(*command.split(), "--json").stdout, command
        assert KEY in shell(*command.split(), "--reveal").stdout
    shell.close()


def test_edit_keeps_masked_values_and_logs_none(console, place, sent):
    client = console.client(*Permission)
    values = client.get("/api/v1/dead-letters/1/form").json()["values"]
    assert values == {"key": MASK, "card": MASK, "cents": 500}
    body = {"arguments": values | {"cents": 987654321}, "note": "wrong amount"}
    job_id = client.post("/api/v1/dead-letters/1/edit-and-replay", json=body).json()["job_id"]
    assert build_view(place.waiting(job_id, "charge").message)["kwargs"] == {
        "key": KEY,
        "card": CARD,
        "cents": 987654321,
    }
    assert "dummy-" not in client.get(f"/api/v1/jobs/{job_id}").text
    log = str(place.run("SELECT details FROM core.audit_log"))
    assert ("dummy-" in log, "987654321" in log) == (False, False)


class Login(BaseModel):
    user: str
    password: SecretStr = Field(alias="pw")


@dataclass
class Account:
    logins: list[Login]


@dataclass
class Box[T]:
    label: str
    item: T


class SecretBox(Box[SecretStr]):
    pass


class Pair[A, B](NamedTuple):
    second: B
    first: A


type Many[T] = list[T]
type Maybe[T] = T | None
type Tree[T] = dict[str, Tree[T]] | list[Tree[T]] | T
type Unresolved = list[SecretToken]  # noqa: F821
DEEP = json.loads("[" * 60 + "1" + "]" * 60)


@pytest.mark.parametrize(
    ("hint", "value", "masked"),
    [
        (Annotated[SecretStr | None, "doc"], "s", MASK),
        (SecretStr | None, None, None),
        (dict[str, SecretStr], {"a": "s"}, {"a": MASK}),
        (tuple[str, SecretStr], ["a", "s"], ["a", MASK]),
        (Account, {"logins": [{"user": "a", "pw": "s"}]}, {"logins": [{"user": "a", "pw": MASK}]}),
        (list[int], [1], [1]),
        (list[SecretStr], "s", MASK),
        (Many[SecretStr], ["s"], [MASK]),
        (Many[str], ["a"], ["a"]),
        (Maybe[Maybe[SecretStr]], "s", MASK),
        (Box[SecretStr], {"label": "a", "item": "s"}, {"label": "a", "item": MASK}),
        (SecretBox, {"label": "a", "item": "s"}, {"label": "a", "item": MASK}),
        (Pair[SecretStr, str], ["a", "s"], ["a", MASK]),
        (TypeVar("Key", bound=SecretStr), "s", MASK),
        (Tree[Login], {"a": [{"user": "a", "pw": "s"}]}, {"a": [{"user": "a", "pw": MASK}]}),
        (Tree[int], DEEP, DEEP),
        (Unresolved, ["s"], MASK),
    ],
)
def test_nested_secret_hints(hint, value, masked):
    assert mask_by_hint(value, hint) == masked


@pytest.mark.parametrize("shown", ["", "<redacted>", "{...}", "{'pin': '***', 'secret': '***'}", "{'pin': '12**'}"])
def test_custom_repr_hides_values(shown):
    assert mask_by_repr({"pin": 1234, "secret": "secret"}, shown, 1024) == {"pin": MASK, "secret": MASK}


SCALARS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text()
VALUES = st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=10)


@settings(derandomize=True, max_examples=100)
@given(VALUES)
@example([datetime(2027, 1, 2, tzinfo=UTC), date(2027, 1, 2), Decimal("1.10"), UUID(int=7), b"abc"])
@example({"long": "x" * 5000, "after": "cut off"})
@example([{"id": number} for number in range(500)])
@example([[[[["deep"]]]]])
def test_default_repr_hides_nothing(value):
    for view in (json.loads(dumps({"value": value})), jsonable({"value": value})):
        assert mask_by_repr(view, saferepr({"value": value}, 1024), 1024) == view


def test_sentry_receives_no_sql_parameters_or_arguments(place):
    with pytest.raises(Exception, match=CARD) as raised:
        place.run("SELECT CAST(:card AS integer)", card=CARD)
    events = []
    client = sentry_sdk.Client(
        "http://key@127.0.0.1:1/1",
        before_send=lambda event, _: events.append(event),
        default_integrations=False,
        release="test",
        send_client_reports=False,
    )
    with sentry_sdk.isolation_scope() as scope:
        scope.set_client(client)
        scope.set_extra("celery-job", {"args": [KEY]})  # as Sentry's Celery integration does
        send_to_sentry(build_event(arrival("a"), Dead(Reason.exhausted, 1, classify(raised.value), 1)))
    client.close()
    assert ("dummy-" in str(events), "place.run(" in str(events)) == (False, True)


def test_abbreviated_secret_is_masked():
    secret = "dummy-" + "0123456789" * 8 + "-tail"
    with pytest.raises(ValidationError, match="dummy-") as raised:
        TypeAdapter(int).validate_python(secret)
    assert f"input_value='{MASK}...{MASK}'" in build_scrubber([secret])(str(raised.value))


def test_model_default_is_not_mistaken_for_a_hidden_value():
    class Order(BaseModel):
        amount: float
        weight: float = 0.5
        coupon: str = "none"

    order = {"amount": 2.0, "weight": 0.5, "coupon": "hidden"}
    assert mask_by_repr([order], "[{'amount': 2}]", 1024, [Order | None]) == [order | {"coupon": MASK}]


@pytest.mark.parametrize(
    "name",
    [
        *("password", "db_password", "accessToken", "api_key", "X-Api-Key", "client_secret", "auth", "reset_token_url"),
        *("Authorization", "SECRETKEY", "passwordconfirm", "smtp_pass", "pw", "creds", "auth_header", "ssh_key"),
    ],
)
def test_credential_names_are_masked_at_any_depth(name):
    value = {"a": [{name: "s"}], name: {"b": 1}, "headers": [[name, "s"]]}
    assert mask_by_name(value) == {"a": [{name: MASK}], name: MASK, "headers": [[name, MASK]]}


def test_similar_names_are_not_masked():
    value = {"token_id": 7, "max_tokens": 100, "tokenizer": "bpe", "author": "kim", "secretary": "kim", "token": None}
    value |= {"reset_password": True, "cache_key": "k", "token_expires_at": "2027-01-01"}
    assert mask_by_name(value) == value


@pytest.mark.parametrize(
    "value",
    [
        "postgresql://kim:dummy-1@db/shop",
        "https://example.org/hook?page=2&access_token=dummy-1#top",
        "user=kim&password=dummy-1",
        "host=db password=dummy-1 dbname=shop",
        '{"user": {"password": "dummy-1", "name": "kim"}}',
        "Login(user='kim', api_key='dummy-1')",
        "Accept: */*\nX-Api-Key: dummy-1",
        "Bearer dummy-1234",
        ["pg_dump", "--password", "dummy-1", "shop"],
        ["pg_dump", "--password=dummy-1", "shop"],
        [[{"name": "DB_PASSWORD", "value": "dummy-1"}]],
        {"task": "log_in", "args": ["kim", "dummy-1"], "kwargs": {}, "options": {}},
    ],
    ids=str,
)
def test_credential_inside_a_value_is_masked_with_its_mentions(value):
    app = Celery(set_as_current=False)
    app.task(name="log_in", shared=False)(log_in)
    app.task(name="pay", shared=False)(take_anything)
    sent = message("a", value=value)
    sent.headers["kwargsrepr"] = repr({"value": value})
    masker = Masker.for_message(SimpleNamespace(app=app), "pay", sent)
    shown = str([masker.arguments, masker.message(sent), masker.scrub("dummy-1234, dummy-1")])
    assert shown.count("dummy-") == 1, "only the word that is not the secret"
    assert masker.arguments["kwargs"]["value"] != MASK


@pytest.mark.parametrize(
    "error",
    [
        "401 Client Error for url: https://example.org/v1?api_key=dummy-1",
        "[parameters: {'email': 'kim@example.org', 'password': 'dummy-1'}]",
        "cannot connect to redis://:dummy-1@cache:6379",
        """{'body': '{"token": "dummy-1"}'} from /login?next=/reset?token=dummy-1""",
        "rejected dummy-a%26b+c",
    ],
)
def test_credential_in_an_error_is_masked(error):
    assert "dummy-" not in build_scrubber(["dummy-a&b c"])(error)


@pytest.mark.parametrize(
    "text",
    [
        '    client.log_in(user, password=password, token=self.token)\n    send({"token": token})',
        "InvalidToken: Bearer authentication failed at https://example.org:8443/?max_tokens=100&to=kim@example.org",
    ],
)
def test_text_without_a_credential_is_unchanged(text):
    assert build_scrubber([])(text) == text


def test_edit_form_hides_and_keeps_a_partly_masked_argument(console, place):
    console.harness.job(name="fetch", shared=False)(fetch)
    url = "https://example.org/?token=dummy-1"
    place.dead("f", "fetch", message=message("f", "fetch", url=url, tries=1))
    client = console.client(*Permission)
    assert client.get("/api/v1/dead-letters/1/form").json()["values"] == {"url": MASK, "tries": 1}
    body = {"arguments": {"url": MASK, "tries": 2}, "note": "again"}
    job_id = client.post("/api/v1/dead-letters/1/edit-and-replay", json=body).json()["job_id"]
    assert build_view(place.waiting(job_id, "fetch").message)["kwargs"] == {"url": url, "tries": 2}


@pytest.mark.parametrize("extra", [{}, {"\udc80": ["\ud800"]}], ids=["in a value", "in a name"])
def test_edit_form_shows_and_keeps_a_lone_surrogate(console, place, extra):
    @console.harness.job(name="note", shared=False)
    def note(text, tries: int, more): ...

    sent = {"text": "cut \ud83d", "tries": 1, "more": extra}
    place.dead("n", "note", message=message("n", "note", **sent))
    client = console.client(*Permission)
    assert client.get("/api/v1/dead-letters/1/form").json()["values"] == sent

    def post(**changes):
        body = json.dumps({"arguments": sent | changes, "note": "again"})
        headers = {"Content-Type": "application/json"}
        return client.post("/api/v1/dead-letters/1/edit-and-replay", content=body, headers=headers)

    assert post(tries="\ud800").status_code == 422
    assert json.loads(place.waiting(post(tries=2).json()["job_id"], "note").message.body)[1] == sent | {"tries": 2}


def fetch(url: str, tries: int) -> None: ...


def log_in(user, password): ...


class Account7:
    def __repr__(self):
        return "<Account: O'Brien, 7>"


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_named_secrets_of_a_plain_task_are_masked_until_revealed(console, place, serializer):
    @console.celery.task(name="sign_up", bind=True, shared=False)
    def sign_up(self, email, password, profile=None, **more): ...

    args, kwargs = ("kim@example.org", "dummy-pass"), {"profile": {"token": "dummy-token", "plan": "pro"}}
    if serializer == "pickle":
        kwargs |= {"account": Account7(), "login": SimpleNamespace(secret="dummy-repr"), "ids": {1}}
    content_type, encoding, body = serialize([args, kwargs, {}], serializer)
    headers = {"id": "s", "task": "sign_up", "argsrepr": saferepr(args), "kwargsrepr": saferepr(kwargs)}
    sent = Message(body if serializer == "pickle" else body.encode(), content_type, encoding, headers, {}, "q")
    failure = Failure(Kind.transient, "Rejected", "dummy-pass is too short", "", "f").to_dict()
    with place.database.begin() as session:
        history = {"attempts": 1, "deliveries": 1, "failures": [failure], "payload": None}
        place.store.dead_letters.write(
            session, arrival("s", "sign_up", message=sent), reason=Reason.exhausted, **history
        )
        place.store.inbox.add(session, arrival("w", "sign_up", message=sent), delay=60)

    client = console.client(*Permission)
    for path in ("/dead-letters/1", "/api/v1/dead-letters", "/api/v1/dead-letters/1", "/api/v1/inbox", "/jobs?id=w"):
        text = client.get(path).text
        assert ("kim@example.org" in text, "dummy-" in text, "base64:" in text) == (True, False, False), path
    shown = client.get("/api/v1/dead-letters/1").json()["row"]["arguments"]
    assert (shown["args"], shown["kwargs"]["profile"]) == (["kim@example.org", MASK], {"token": MASK, "plan": "pro"})
    assert serializer == "json" or shown["kwargs"]["account"] == "<Account: O'Brien, 7>"
    revealed = client.get("/api/v1/dead-letters/1?reveal=true").json()["row"]["arguments"]
    assert (revealed["args"], count(place, "revealed")) == (list(args), 1)


@settings(derandomize=True, max_examples=100)
@given(VALUES, st.integers(5, 200))
def test_any_repr_can_be_displayed(value, length):
    view = with_reprs({"body": "base64:"}, {"argsrepr": saferepr((value,), length), "kwargsrepr": "{}"})
    assert json.loads(json.dumps(view)).keys() in ({"args", "kwargs"}, {"body"})


@pytest.fixture
def mask_message(console):
    """Provide a function that returns all that is shown of a message for the plain task `log_in`, as text."""
    console.celery.task(name="log_in", shared=False)(log_in)

    def mask(body, task="log_in", **headers):
        sent = Message(body, None, None, headers, {}, "q")
        masker = Masker.for_message(console.harness, task, sent)
        shown = masker.message(sent)
        return repr((masker.arguments, shown.headers, unpacked_body(shown)))

    return mask


@pytest.mark.parametrize(
    "body",
    [
        {"user": "kim", "password": "dummy-pass", "id": 1},
        {"task": "log_in", "args": ["kim", "dummy-pass"], "kwargs": {}},
    ],
)
def test_json_object_with_three_keys_is_not_mistaken_for_a_call(mask_message, body):
    shown = mask_message(json.dumps(body).encode())
    assert ("kim" in shown, "dummy-" in shown) == (True, False)


def test_pickled_password_beyond_the_end_of_the_repr_is_masked(console, mask_message):
    @console.celery.task(name="mail", shared=False)
    def mail(text, user, password): ...

    args = ("kim " * 500, "kim", "dummy-pass")
    shown = mask_message(serialize([args, {}, {}], "pickle")[2], "mail", argsrepr=saferepr(args, 1024), kwargsrepr="{}")
    assert ("kim" in shown, "dummy-" in shown) == (True, False)


def test_compressed_token_beyond_the_end_of_the_repr_is_masked(console, mask_message):
    console.celery.task(name="other", shared=False)(take_anything)
    kwargs = {"text": "kim " * 500, "token": "dummy-token"}
    body, compression = compress(serialize([(), kwargs, {}], "pickle")[2], "zlib")
    shown = mask_message(body, "other", argsrepr="()", kwargsrepr=saferepr(kwargs, 1024), compression=compression)
    assert ("kim" in shown, "dummy-" in shown) == (True, False)


@pytest.mark.parametrize("name", ["private_key", "X-Signing-Key", "passphrase", "pwd"])
def test_header_is_masked_under_any_name_that_masks_an_argument(mask_message, name):
    assert "dummy-" not in mask_message(b"[[], {}, {}]", **{name: "dummy-header"})


@pytest.mark.parametrize(
    ("task", "kwargs"),
    [
        ("celery.starmap", {"task": {"task": "log_in", "args": [], "kwargs": {}}, "it": [["kim", "dummy-pass"]]}),
        ("harness.map", {"task": "log_in", "items": [["kim", "dummy-pass"]], "joined": False}),
    ],
)
def test_items_of_a_map_are_masked_by_the_mapped_task(mask_message, task, kwargs):
    shown = mask_message(json.dumps([[], kwargs, {}]).encode(), task, kwargsrepr=saferepr(kwargs))
    assert ("kim" in shown, "dummy-" in shown) == (True, False)


def test_credential_in_a_progress_message_is_masked(console, place):
    place.run(
        "INSERT INTO core.job_progress (job_id, consumer, service, task, run, worker, binding, attempt, done, message) "
        "VALUES ('a', 'billing/pay', 'billing', 'pay', 1, 'w', true, 1, 3, 'reading ftp://kim:dummy-pass@files/1')"
    )
    run = console.reader(*Permission).running.with_status("a", RunningJob("a", "pay", None, None, "w", None))
    assert run.progress.message == f"reading ftp://kim:{MASK}@files/1"
