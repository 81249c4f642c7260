"""Messages as real senders produce them: retries, encodings, CloudEvents and server-assigned IDs."""

from __future__ import annotations

import base64
import hmac
import json
import time
import zlib
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any
from urllib.parse import urlencode

import pytest
from celery import Celery
from redis import Redis
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session
from standardwebhooks import Webhook

from harness import (
    CloudEvents,
    DeadLetterQueue,
    Fields,
    Harness,
    Hmac,
    Http,
    Incoming,
    PubSub,
    RedisStream,
    reclaim_stale,
)
from harness.arguments.message import Message
from harness.brokers.messages import BrokerMessage, decode_arguments
from harness.db.errors import DatabaseUnavailable
from harness.features.sources.incoming import receive_steps
from harness.features.sources.intake import MAX_FAILURES
from harness.features.sources.readers import FORM
from harness.features.sources.subscription import read_message
from harness.jobs.send.enqueue import run_steps
from harness.ops.periodic.actions import run_prune, run_sweep
from harness.store.inbox import load_message
from tests.features.sources.intake import drain, receiver
from tests.features.sources.webhooks import JSON, Answer, one, signed
from tests.rigs.workers import State

BODY = Fields(arguments={"payload": "body"})
EVENT = {"specversion": "1.0", "source": "/shop", "type": "paid"}
BINARY = {f"ce-{name}": value for name, value in EVENT.items()}


class Service:
    def __init__(self, database: str) -> None:
        app = Celery("s", broker="memory://", set_as_current=False)
        self.harness, self.state = Harness(app, service="s", database_url=database), State(database)

        @self.harness.job(name="take", shared=False, can_replay=lambda session, given: given["payload"] == "ready")
        def take(payload: Any = None, retry: str = "") -> None: ...

        self.job: Any = take

    def listen(self, verify: Hmac | None = None, read: Any = BODY, **options: Any) -> None:
        self.harness.source("hook", Http(path="/", verify=verify, **options), job=self.job, read=read)

    def post(self, body: bytes, headers: dict[str, str], method: str = "POST") -> Answer:
        return one(self.harness.webhooks(), body, headers, path="/", method=method)

    def receive(self, job_id: str, **arguments: Any) -> None:
        with Session(self.harness.database.engine) as session, session.begin():
            self.harness.receive(session, self.job, Incoming(id=job_id, arguments=arguments))

    def jobs(self) -> dict[str, Any]:
        rows = self.state.sql("SELECT * FROM core.inbox")
        return {row.job_id: decode_arguments(self.harness.app, load_message(row))[1].get("payload") for row in rows}


@pytest.fixture
def service(database: str) -> Iterator[Service]:
    made = Service(database)
    yield made
    made.harness.close()
    made.state.close()


def stripe(**event: Any) -> tuple[bytes, dict[str, str]]:
    body, now = json.dumps(event, indent=2).encode(), int(time.time())
    signature = hmac.new(b"key", b"%d.%b" % (now, body), "sha256").hexdigest()
    return body, JSON | {"stripe-signature": f"t={now},v1={signature}"}


def test_fences_outlive_stripes_resend_window(service: Service) -> None:
    assert service.job.spec.remember == 0
    service.listen(Hmac.stripe("key"))
    service.state.sql(
        "INSERT INTO core.processed_jobs (job_id, consumer, state, processed_at)"
        " SELECT 'day-' || n, 's/take', 'done', now() - n * interval '1 day' FROM unnest(ARRAY[10, 30, 32]) n"
    )
    assert run_prune(service.harness)["fences"] == 1
    for name in ("day-10", "day-30"):
        assert service.post(*stripe(id=name))[0] == 200
    assert service.jobs() == {}


def test_short_resend_window_keeps_the_default_retention(service: Service) -> None:
    service.listen(Hmac.slack("key"))
    assert service.job.spec.remember == 0


def test_stripe_resend_may_change_pending_webhooks_only(service: Service) -> None:
    service.listen(Hmac.stripe("key"))
    for pending in (3, 0):
        assert service.post(*stripe(id="evt", pending_webhooks=pending, amount=1))[0] == 200
    assert service.jobs() == {"evt": {"id": "evt", "pending_webhooks": 3, "amount": 1}}
    assert not service.state.letters()
    service.post(*stripe(id="evt", pending_webhooks=0, amount=2))
    assert [letter.reason for letter in service.state.letters()] == ["conflict"]


def test_slack_retry_header_is_not_a_conflict(service: Service) -> None:
    service.listen(Hmac.slack("key"), Fields(arguments={"payload": "body", "retry": "headers.X-Slack-Retry-Num"}))
    body, now = b'{"event_id": "a"}', int(time.time())
    signature = hmac.new(b"key", b"v0:%d:%b" % (now, body), "sha256").hexdigest()
    headers = JSON | {"x-slack-signature": f"v0={signature}", "x-slack-request-timestamp": str(now)}
    for retry in ({}, {"x-slack-retry-num": "1"}):
        assert service.post(body, headers | retry)[0] == 200
    assert ([*service.jobs()], service.state.letters()) == (["a"], [])


@pytest.mark.parametrize(
    ("body", "content_type"),
    [
        ('{"name": "Zoë"}'.encode("utf-8-sig"), "application/json"),
        ('{"name": "Zoë"}'.encode("latin-1"), "application/json; charset=ISO-8859-1"),
        ('{"name": "Zoë"}'.encode("utf-16"), 'application/json;Charset="UTF-16"'),
        (urlencode({"payload": '{"name": "Zoë"}'}).encode(), FORM),
        (b"name=Zo%C3%AB", FORM),
    ],
)
def test_body_encodings(service: Service, body: bytes, content_type: str) -> None:
    service.listen(Hmac.github("new"), id="body.name")
    assert service.post(body, signed(body) | {"content-type": content_type})[0] == 200
    assert service.jobs() == {"Zoë": {"name": "Zoë"}}


LATIN_1 = {"content-type": "application/json; charset=ISO-8859-1"}


def test_latin_1_that_is_also_valid_utf_8_is_read_as_declared(service: Service) -> None:
    service.listen(id="body.name")
    service.post('{"name": "Ã©"}'.encode("latin-1"), LATIN_1)
    assert service.jobs() == {"Ã©": {"name": "Ã©"}}


@pytest.mark.parametrize("charset", ["unheard-of", "us-ascii", "punycode"])
def test_body_that_its_charset_cannot_decode_is_a_dead_letter(service: Service, charset: str) -> None:
    service.listen()
    service.post('{"name": "Zoë"}'.encode(), {"content-type": f"application/json; charset={charset}"})
    assert (service.jobs(), len(service.state.letters())) == ({}, 1)


@pytest.mark.parametrize(("path", "job_id"), [("body.name", "Zoë"), ("body.id", "1")])
def test_mislabelled_body_that_was_ingested_as_utf_8_is_a_duplicate(service: Service, path: str, job_id: str) -> None:
    service.listen(id=path)
    service.receive(job_id, payload={"id": 1, "name": "Zoë"})
    assert service.post('{"id": 1, "name": "Zoë"}'.encode(), LATIN_1)[0] == 200
    assert ([*service.jobs()], service.state.letters()) == ([job_id], [])


def test_kombu_markers_in_a_webhook_stay_data(service: Service) -> None:
    service.listen()
    inner = {"__type__": "decimal", "__value__": "1"}
    payload = [{"__type__": kind, "__value__": [inner, 1]} for kind in ("order", "harness.literal", [])]
    service.post(json.dumps(payload).encode(), JSON)
    assert [*service.jobs().values()] == [payload]


def test_svix_headers(service: Service) -> None:
    secret, now = base64.b64encode(b"key").decode(), datetime.now(UTC)
    service.listen(Hmac.standard(secret))
    signature = Webhook(secret).sign("msg", now, "{}")
    headers = JSON | {"svix-id": "msg", "svix-timestamp": str(int(now.timestamp())), "svix-signature": signature}
    assert service.post(b"{}", headers)[0] == 200
    assert service.post(b"{}", headers | {"webhook-id": "unsigned"})[0] == 401
    assert service.jobs() == {"msg": {}}


def test_cloudevent_without_data_is_one_job_in_both_modes(service: Service) -> None:
    service.listen(read=CloudEvents())
    structured = json.dumps(EVENT | {"id": "order 1"}).encode()
    assert service.post(structured, {"content-type": "application/cloudevents+json"})[0] == 200
    for header in ("order%201", '"order 1"'):
        assert service.post(b"", BINARY | {"ce-id": header})[0] == 200
    assert (service.jobs(), service.state.letters()) == ({"/shop|order 1": None}, [])


def test_cloudevent_ingested_under_its_undecoded_id_is_a_duplicate(service: Service) -> None:
    service.listen(read=CloudEvents(arguments={"payload": "attributes.subject"}))
    service.receive("/shop|order%201", payload="a%20b")
    assert service.post(b"", BINARY | {"ce-id": "order%201", "ce-subject": "a%20b"})[0] == 200
    assert ([*service.jobs()], service.state.letters()) == (["/shop|order%201"], [])


def test_cloudevents_handshake(service: Service) -> None:
    service.listen(read=CloudEvents())
    status, headers, _ = service.post(b"", {"webhook-request-origin": "events.example"}, "OPTIONS")
    assert (status, headers["webhook-allowed-origin"], service.jobs()) == (200, "events.example", {})


def test_size_limit_applies_after_decompression(service: Service) -> None:
    service.listen(max_bytes=1000)
    for size, status in ((10, 200), (5000, 413)):
        assert service.post(zlib.compress(b'"%b"' % (b"x" * size)), JSON | {"compression": "zlib"})[0] == status
    assert [*service.jobs().values()] == ["x" * 10]


@pytest.mark.parametrize(
    "origin",
    [
        lambda n: PubSub(f"projects/p/subscriptions/{n}"),
        lambda n: RedisStream(url=f"redis:///{n}", stream="s", group="g"),
    ],
)
def test_server_assigned_ids_are_scoped_to_their_source(service: Service, origin: Any) -> None:
    harness = service.harness
    a, b = (harness.source(name, origin(n), job=service.job, read=BODY) for n, name in enumerate("ab"))
    service.receive("old", payload=1)  # as an earlier release stored it
    for source, message_id, body in (
        (a, "7", b"1"),
        (b, "7", b"1"),
        (a, "7", b"1"),
        (a, "old", b"1"),
        (b, "old", b"2"),
    ):
        message = Message(body, "application/json", "utf-8", {}, {"message_id": message_id}, "")
        entry: Any = read_message(source, BrokerMessage(message, False))
        with Session(harness.database.engine) as session, session.begin():
            run_steps(harness, session, receive_steps(harness, [entry]))
    assert (service.jobs(), service.state.letters()) == ({"old": 1, "7@a": 1, "7@b": 1, "old@b": 2}, [])


def test_reclaim_stale_dead_letters_on_the_last_failure_and_leaves_the_client_alone(redis_url: str) -> None:
    error, dead = ValueError("no"), list[Any]()

    def fail(entry: Any) -> None:
        raise error

    client: Any
    with Redis.from_url(redis_url, protocol=2) as client:
        client.xadd("s", {"n": 1})
        client.xgroup_create("s", "g", "0")
        client.xreadgroup("g", "gone", {"s": ">"})
        options: Any = {"on_reclaim": fail, "on_dead_letter": dead.append, "min_idle": 0, "max_deliveries": 3}
        assert [reclaim_stale(client, "s", "g", "me", **options).dead_lettered for _ in range(3)] == [0, 1, 0]
        assert [(entry.deliveries, entry.error) for entry in dead] == [(3, error)]
        added = client.xadd("s", {"n": 2})
        assert client.xreadgroup("g", "me", {"s": ">"}) == [[b"s", [(added, {b"n": b"2"})]]]


def test_drained_entries_are_deduplicated_and_reach_the_gate(service: Service, redis_url: str) -> None:
    origin = DeadLetterQueue(RedisStream(url=redis_url, stream="dead", group="g"), groups=["ours"], group_field="by")
    read = Fields(id="body.event", tenant="body.tenant", arguments={"payload": "body.event"})
    source = service.harness.source("dead", origin, job=service.job, read=read)
    with Redis.from_url(redis_url) as client:
        for n, (event, group) in enumerate([("x", "theirs"), ("ready", "ours"), ("ready", "ours"), ("later", "ours")]):
            client.xadd("dead", {"event": event, "by": group, "tenant": "acme", "failed_at": n})
    intake = receiver(service.harness, source)
    drain(intake, 3)
    intake.subscription.close()
    assert sorted((row.job_id, row.tenant) for row in service.state.letters()) == [("later", "acme"), ("ready", "acme")]
    counts = run_sweep(service.harness, "beat")
    assert (counts["replayed"], counts["not_yet"]) == (1, 1)


@pytest.mark.parametrize("outage", ["connect", "53100", "25006"])
def test_outage_never_counts_against_a_message(service: Service, redis_url: str, outage: str) -> None:
    """Writes fail while the ping between them succeeds."""
    source = service.harness.source("s", RedisStream(url=redis_url, stream="s", group="g"), job=service.job)
    with Redis.from_url(redis_url) as client:
        client.xadd("s", {"payload": "good"})
    intake = receiver(service.harness, source)
    intake.held += intake.subscription.read([], 1)

    def fail(batch: Any) -> None:
        if outage == "connect":
            raise DatabaseUnavailable("timeout expired") from OperationalError(None, None, TimeoutError())
        with service.harness.database.begin() as session:
            session.connection().exec_driver_sql(f"DO $$ BEGIN RAISE SQLSTATE '{outage}'; END $$")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(intake, "_write_jobs", fail)
        patch.setattr("harness.features.sources.intake.compute_backoff", lambda failures: 0)
        assert not any(intake.settle() for _ in range(2 * MAX_FAILURES))
    assert intake.settle()
    intake.subscription.close()
    assert ([*service.jobs().values()], service.state.letters()) == (["good"], [])
