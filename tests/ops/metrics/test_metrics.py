"""Scraped metrics of the tables and queues."""

from __future__ import annotations

import math
import re
import socket
import urllib.request
from collections.abc import Callable, Iterator
from functools import partial
from os import environ
from pathlib import Path

import pytest
from celery import Celery
from kombu import Queue
from prometheus_client.openmetrics.parser import text_string_to_metric_families as read_openmetrics
from prometheus_client.parser import text_string_to_metric_families as read_text
from sqlalchemy.orm import Session

from harness import Limit
from harness.app import Harness
from harness.core.task_names import PRUNE, REPLAY
from harness.failures.failure import Reason
from harness.features.sources.dead_letter_queues import DeadLetterQueue
from harness.ops.alerts.notifications import _RESOLVED
from harness.ops.metrics import collector as metrics
from harness.ops.metrics.collector import PARTS, ServiceMetrics, exposition
from harness.store.monitoring.heartbeats import HeartbeatSender, receiver_name
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import SERVICE, Place
from tests.rigs.forked import Forked
from tests.rigs.workers import until

ROOT = Path(__file__).resolve().parents[3]
#: An unreachable server.
UNREACHABLE = "127.0.0.1:1"
#: The metrics that every scrape includes.
SCRAPE = ("harness_scrape_success", "harness_scrape_failures_total")
Make = Callable[..., ServiceMetrics]


@pytest.fixture
def make(monkeypatch: pytest.MonkeyPatch) -> Iterator[Make]:
    """Provide a factory for the uncached metrics of a service with one job and two sources."""
    monkeypatch.setattr(metrics, "CACHE_TTL", 0.0)
    made: list[Harness] = []

    def service(url: str, broker: str = "memory://") -> ServiceMetrics:
        app = Celery(SERVICE, broker=broker, set_as_current=False)
        # Use a unique queue, because all memory:// apps in this process share one broker.
        app.conf.task_routes = {"pay": {"queue": "scraped"}}
        to = {"type": "webhook", "url": "http://127.0.0.1:1"}
        harness = Harness(app, database_url=url, sentry=False, alerts=[to])

        @harness.job(name="pay", shared=False)
        def pay(session: Session, account: int) -> None: ...

        harness.source("orders", job=pay, queue="orders")
        harness.source("given-up", DeadLetterQueue("dead"), job=pay)
        made.append(harness)
        return ServiceMetrics(harness)

    yield service
    for harness in made:
        harness.close()


class Scrape:
    """The values of one scrape, by metric and labels."""

    def __init__(self, service: ServiceMetrics) -> None:
        families = list(read_text(exposition(service).decode()))
        self.samples = [(s.name, s.labels, s.value) for family in families for s in family.samples]
        self.names = {name for name, _, _ in self.samples}

    def values(self, metric: str, **labels: str) -> list[float]:
        """Return a metric's non-zero values that have these labels."""
        found = [value for name, has, value in self.samples if name == metric and labels.items() <= has.items()]
        assert found, (metric, labels)
        return [value for value in found if value]


def test_empty_service_reads_zero_for_every_job_and_reason(place: Place, make: Make) -> None:
    place.dead("other", service="shop")
    place.wait("other-2", service="shop")
    scrape = Scrape(make(place.url))
    for reason in Reason:
        for status in ("pending_review", "replayed"):
            which = {"consumer": f"{SERVICE}/pay", "reason": str(reason), "status": status}
            assert scrape.values("harness_dead_letters", **which) == []
    for state in ("waiting", "due", "overdue", "leased"):
        assert scrape.values("harness_inbox_jobs", consumer=f"{SERVICE}/pay", state=state) == []
    for name in (
        "dead_letters_surfaced",
        "dead_letters_oldest_age_seconds",
        "inbox_oldest_age_seconds",
        "blocked_keys",
    ):
        assert scrape.values(f"harness_{name}", service=SERVICE) == []
    for kind in _RESOLVED.keys() - {"older"}:  # which only 0.12 opened
        assert scrape.values("harness_alerts_open", kind=kind) == []
    assert scrape.values("harness_queue_messages", queue="scraped") == []
    assert scrape.values("harness_source_messages", source="orders", queue="orders") == []
    assert scrape.values("harness_scrape_success") == [1.0] * len(PARTS)
    assert scrape.values("harness_scrape_failures_total") == []
    never = [(has["role"], has["name"]) for name, has, value in scrape.samples if value == math.inf]
    assert never == [("beat", PRUNE), ("beat", REPLAY), ("receiver", "given-up"), ("receiver", "orders"), ("relay", "")]


def test_dead_letters_are_counted_until_they_are_closed(place: Place, make: Make) -> None:
    service = make(place.url)
    first = place.dead("a", reason=Reason.permanent)
    place.dead("b", reason=Reason.permanent)
    place.dead("c", task="gone", reason=Reason.unknown_task)
    place.run("UPDATE core.dead_letters SET created_at = now() - interval '1 hour' WHERE id = :id", id=first)
    place.run("UPDATE core.dead_letters SET surfaced = 'too old' WHERE job_id = 'b'")
    place.run(
        "INSERT INTO core.order_places (letter_id, service, ordering_key, xid, sequence, blocks) "
        "VALUES (:id, 'billing', 'account-7', pg_current_xact_id(), 1, true)",
        id=first,
    )
    scrape = Scrape(service)
    pending = {"status": "pending_review", "service": SERVICE}
    assert scrape.values("harness_dead_letters", consumer=f"{SERVICE}/pay", **pending) == [2.0]
    assert scrape.values("harness_dead_letters", consumer=f"{SERVICE}/gone", reason="unknown_task", **pending) == [1.0]
    assert scrape.values("harness_dead_letters_surfaced") == [1.0]
    assert scrape.values("harness_blocked_keys") == [1.0]
    assert 3600 <= scrape.values("harness_dead_letters_oldest_age_seconds")[0] < 3700

    place.run("UPDATE core.dead_letters SET status = 'replayed' WHERE job_id = 'b'")
    scrape = Scrape(service)
    assert scrape.values("harness_dead_letters", status="replayed", reason="permanent") == [1.0]
    assert scrape.values("harness_dead_letters_surfaced") == []
    place.run("UPDATE core.dead_letters SET status = 'replayed', resolved_at = now()")
    scrape = Scrape(service)
    assert scrape.values("harness_dead_letters") == []
    for name in ("dead_letters_oldest_age_seconds", "blocked_keys"):
        assert scrape.values(f"harness_{name}") == []


@pytest.mark.slow
def test_jobs_in_the_inbox_by_state(place: Place, make: Make) -> None:
    service = make(place.url)
    an_hour_ago, soon = "now() - interval '1 hour'", "now() + interval '1 hour'"
    rows = {
        "eta": ("waiting", f"available_at = {soon}"),
        "turn": ("waiting", f"available_at = {an_hour_ago}, sequence = 1, relay_error = 'waits for its turn'"),
        "new": ("due", "available_at = now()"),
        "its turn now": ("due", f"available_at = {an_hour_ago}, sequence = 2"),
        "no relay": ("overdue", f"available_at = {an_hour_ago}"),
        "no queue": ("overdue", f"available_at = {an_hour_ago}, relay_error = 'no queue', leased_until = {soon}"),
        "lost": ("overdue", f"available_at = {an_hour_ago}, leased_until = {an_hour_ago}"),
        "at work": ("leased", f"available_at = {an_hour_ago}, leased_until = {soon}"),
    }
    for job_id, (state, change) in rows.items():
        place.wait(job_id)
        place.run(f"UPDATE core.inbox SET created_at = now() - interval '1 day', {change} WHERE job_id = '{job_id}'")
        alone = Scrape(service)
        assert alone.values("harness_inbox_jobs", state=state) == [1.0], job_id
        assert sum(alone.values("harness_inbox_jobs")) == 1, job_id
        place.run("DELETE FROM core.inbox")
    assert Scrape(service).values("harness_inbox_jobs") == []

    place.wait("eta")
    place.run(f"UPDATE core.inbox SET available_at = {soon}")
    assert Scrape(service).values("harness_inbox_oldest_age_seconds") == []
    place.run(f"UPDATE core.inbox SET attempts = 1, created_at = {an_hour_ago}")
    assert 3600 <= Scrape(service).values("harness_inbox_oldest_age_seconds")[0] < 3700


def test_heartbeats_fences_and_the_audit_log(place: Place, make: Make) -> None:
    for role, name in (("relay", "host-1"), ("receiver", receiver_name("orders", "host-2")), ("beat", PRUNE)):
        HeartbeatSender(place.database, place.store.heartbeats, SERVICE, role, name).send()
    place.run("UPDATE core.presence SET seen_at = now() - interval '100 s'")
    place.done("a")
    place.done("b")
    for number in (1, 2, 3):
        place.run(
            "INSERT INTO core.audit_log (service, actor, action, letter_id, consumer, job_id) "
            "VALUES ('billing', 'me', 'replayed', :number, 'c', 'j')",
            number=number,
        )
    place.run("INSERT INTO core.audit_seals (first_id, last_id, hash) SELECT min(id), min(id), '' FROM core.audit_log")
    scrape = Scrape(make(place.url))
    assert 100 <= scrape.values("harness_heartbeat_age_seconds", role="relay", host="host-1")[0] < 200
    assert 100 <= scrape.values("harness_heartbeat_age_seconds", role="receiver", name="orders", host="host-2")[0] < 200
    assert 100 <= scrape.values("harness_heartbeat_age_seconds", role="beat", name=PRUNE)[0] < 200
    assert scrape.values("harness_heartbeat_age_seconds", role="beat", name=REPLAY) == [math.inf]
    assert scrape.values("harness_fences", schema="core") == [2.0]
    assert scrape.values("harness_audit_unsealed_rows", schema="core") == [2.0]


def test_queue_backlogs_are_reported(place: Place, make: Make, broker_url: str) -> None:
    service = make(place.url, broker_url)
    assert Scrape(service).values("harness_queue_messages") == []
    for _ in range(3):
        service.harness.app.tasks["pay"].delay(7)
    with service.harness.app.connection_for_write() as connection:
        service.harness.sources["orders"].queue(connection.default_channel).declare()
        connection.Producer().publish({"account": 7}, routing_key="orders")
    scrape = Scrape(service)
    assert scrape.values("harness_queue_messages", queue="scraped") == [3.0]
    assert scrape.values("harness_source_messages", source="orders", queue="orders") == [1.0]
    assert scrape.values("harness_source_oldest_age_seconds", source="given-up") == []
    with service.harness.app.connection_for_write() as connection:
        dead = Queue("dead", channel=connection.default_channel, durable=True)
        dead.declare()
        connection.Producer().publish({}, routing_key="dead")
        Scrape(service)
        assert scrape.values("harness_scrape_failures_total") == []
        [age] = Scrape(service).values("harness_source_oldest_age_seconds", source="given-up")
        assert 0 < age < 60
        dead.purge()
    assert Scrape(service).values("harness_source_oldest_age_seconds", source="given-up") == []


def test_second_scrape_is_answered_from_memory(place: Place, make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    service = make(place.url)
    monkeypatch.setattr(metrics, "CACHE_TTL", 60.0)
    assert Scrape(service).values("harness_dead_letters") == []
    place.dead("a")
    assert Scrape(service).values("harness_dead_letters") == []
    assert Scrape(make(place.url)).values("harness_dead_letters") == [1.0]


def test_unavailable_server_is_omitted(
    place: Place, make: Make, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    no_database = make(f"postgresql://me:secret@{UNREACHABLE}/x")
    for times in (1.0, 2.0):
        scrape = Scrape(no_database)
        sources = {"harness_source_messages", "harness_source_oldest_age_seconds"}
        assert scrape.names == {"harness_queue_messages", *sources, *SCRAPE}
        assert scrape.values("harness_scrape_success") == [1.0]
        assert scrape.values("harness_scrape_failures_total") == [times] * (len(PARTS) - 1)
    [line] = [record.getMessage() for record in caplog.records if "metrics" in record.getMessage()]
    assert "dead_letters, inbox" in line
    assert "secret" not in line

    monkeypatch.setattr(metrics, "SCRAPE_TIMEOUT", 1.0)
    monkeypatch.setattr(metrics, "CONNECT_TIMEOUT", 3600)  # only the scrape's own timeout can end the wait

    def scrape_tables(broker: str) -> Scrape | None:
        scrape = Scrape(make(place.url, broker))
        return scrape if scrape.values("harness_scrape_success") == [1.0] * (len(PARTS) - 1) else None

    with socket.create_server(("127.0.0.1", 0)) as silent:
        for broker in (f"redis://{UNREACHABLE}", f"amqp://127.0.0.1:{silent.getsockname()[1]}"):
            scrape = until(partial(scrape_tables, broker), 120, "the tables are read within the timeout")
            assert "harness_queue_messages" not in scrape.names
            assert scrape.values("harness_scrape_success", part="queues") == []


def test_unreadable_table_does_not_affect_the_others(place: Place, make: Make) -> None:
    place.run("ALTER TABLE core.inbox RENAME TO gone")
    scrape = Scrape(make(place.url))
    assert "harness_inbox_jobs" not in scrape.names
    assert scrape.values("harness_scrape_success", part="inbox") == []
    assert scrape.values("harness_dead_letters") == []


def test_reference_lists_every_scraped_metric(place: Place, make: Make) -> None:
    page = (ROOT / "docs" / "reference" / "metrics.md").read_text(encoding="utf-8").partition("## Worker metrics")[0]
    rows = re.findall(r"^\| `(\w+)` \| (.*?) \|", page, re.M)
    documented = {name: set(re.findall(r"`(\w+)`", labels)) for name, labels in rows}
    service = make(place.url)

    @service.harness.job(name="index", shared=False, unique="{doc_id}", limits=[Limit("indexing", concurrency=1)])
    def index(doc_id: int) -> None: ...

    del documented["harness_dead_letters_expected"]  # absent without an expected error
    assert documented == {name: set(labels) for name, labels, _ in Scrape(service).samples}


def test_command_prints_the_metrics(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    shell = Shell(place.url)
    place.dead("a")
    text, openmetrics = shell("metrics").stdout, shell("metrics", "--openmetrics").stdout
    assert {family.name for family in read_text(text)} == {family.name for family in read_openmetrics(openmetrics)}
    wanted = (
        'harness_dead_letters{consumer="billing/pay",reason="exhausted",service="billing",status="pending_review"} 1.0'
    )
    assert wanted in text
    assert wanted in openmetrics
    shell.close()
    unavailable = Shell(f"postgresql://{UNREACHABLE}/x")
    assert 'harness_scrape_success{part="inbox",service="billing"} 0.0' in unavailable("metrics", code=4).stdout
    unavailable.close()
    monkeypatch.setattr("harness.ops.cli.service.serve.find_spec", lambda name: None)
    assert "pip install 'prometheus-client" in shell("metrics", code=1).stderr


@pytest.mark.process
def test_command_serves_metrics_until_stopped(place: Place, tmp_path: Path) -> None:
    log, command = tmp_path / "log", ["-A", "tests.ops.cli.app", "harness", "metrics", "--port", "0"]
    process = Forked(command, ROOT, environ | {"HARNESS_DATABASE_URL": place.url}, log)
    try:
        found = until(lambda: re.search(r"metrics of service .*(http://127\.0\.0\.1:\d+/metrics)", log.read_text()), 60)
        request = urllib.request.Request(found[1], headers={"Accept": "application/openmetrics-text; version=1.0.0"})
        with urllib.request.urlopen(request, timeout=30) as answer:
            assert answer.headers["Content-Type"].startswith("application/openmetrics-text")
            names = {family.name for family in read_openmetrics(answer.read().decode())}
        assert {"harness_dead_letters", "harness_scrape_success"} <= names
        process.terminate()
        assert process.wait(30) == 0
    finally:
        process.kill()
