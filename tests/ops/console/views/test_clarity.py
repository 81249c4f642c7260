"""Pages say what is known in few words, and nothing that contradicts it."""

import re
import time
from datetime import UTC, datetime

import pytest

from harness.ops.access.identity import Permission
from harness.ops.letters.causes import count_causes
from harness.worker.reporting.queues import QueueStats
from tests.features.history.sample import record, run
from tests.ops.console.scenes import PAGES, Scene, hold, read_page, report

VIEW, PAYLOAD = Permission.view, Permission.view_payload


@pytest.fixture
def console(start):
    made = start(
        track=["*"], history="ids", history_no_arguments=["hidden"], history_identifiers=["account", "!batch_id"]
    )

    @made.celery.task(name="mail", shared=False)
    def mail(order_id, label=None, password=None, batch_id=None): ...

    @made.celery.task(name="hidden", shared=False)
    def hidden(patient_id): ...

    return made


def go_silent(place, state, task="mail", name="w1", **facts):
    facts = {"job_id": "j", "task": task, "attempt": 1} | facts
    running = [facts | {"tenant": None, "started": time.time() - 500}] if state == "running" else []
    parts = {each: {"total": 0, "tasks": []} for each in ("running", "prefetched", "retrying", "scheduled")}
    report(place, name, 100, versions={}, running=running, unfinished=parts | {state: {"total": 1, "tasks": [facts]}})


NEWER = {
    "a fence": ("pay", lambda place: place.done("j")),
    "a dead letter": ("pay", lambda place: place.dead("j")),
    "a retry": ("pay", lambda place: Scene(place, None).add(due="1 hour", failure="transient")),
    "a recorded run": (
        "mail",
        lambda place: record(place.database, [run("j", task="mail")._replace(finished_at=datetime.now(UTC))]),
    ),
}


@pytest.mark.parametrize(("state", "tab"), [("running", "running"), ("prefetched", "queued")])
@pytest.mark.parametrize(("task", "learn"), NEWER.values(), ids=NEWER)
def test_last_report_is_shown_until_something_newer_is_known(console, place, state, tab, task, learn):
    go_silent(place, state, task)
    client = console.client(*Permission)
    for path in (f"/jobs?state={tab}", "/jobs?id=j"):
        assert "last reported on w1 at" in read_page(client, path)
    learn(place)
    console.app.state.access.cache.clear()
    for path in (f"/jobs?state={tab}", "/jobs?id=j"):
        assert "last reported on" not in read_page(client, path)


def test_last_report_outlives_a_restart_under_the_same_name(console, place):
    go_silent(place, "scheduled", eta=time.time() + 600)
    report(place, "restarted", versions={}, unfinished={})
    place.run("""UPDATE core.workers SET status = status || '{"name": "w1"}'""")
    page = read_page(console.client(*Permission), "/jobs?state=scheduled")
    assert ("Scheduled 1 " in page, "last reported on w1 at" in page) == (True, True)


def test_last_report_is_limited_to_tenant_and_permission(console, place):
    hold(place)
    place.run("UPDATE core.workers SET seen_at = now() - interval '2 min'")
    for permissions, shows_values in (((VIEW, PAYLOAD), True), ((VIEW,), False)):
        client = console.client(*permissions, tenants={"A"})
        shown = " ".join(client.get(path).text for path in PAGES)
        assert ("task-A" in shown, "order_id=value-A" in shown, "-B" in shown) == (True, shows_values, False)
    assert place.run("SELECT DISTINCT tenant FROM core.audit_log WHERE action = 'viewed'") == [("A",)]


def test_list_shows_only_identifiers_and_the_class_of_the_last_error(console, place):
    arguments = {"order_id": 4711, "label": "for Ann Lee", "password": "<str>", "is_gift": True}
    go_silent(place, "retrying", attempt=2, sent=time.time() - 200, arguments=arguments)
    attempt = run("j", task="mail", outcome="retried", error_type="KeyError")
    record(place.database, [attempt._replace(finished_at=datetime.fromtimestamp(time.time() - 200, UTC))])
    assert re.search("mail order_id=4711 j .*KeyError", read_page(console.client(*Permission), "/jobs?state=retrying"))


def test_stored_job_is_listed_with_its_identifiers_only_with_the_history(start, console, place):
    Scene(place, None).add(due="1 hour")
    assert "account=7" in read_page(console.client(*Permission), "/jobs?state=scheduled")
    assert "account=7" not in read_page(console.client(VIEW, Permission.platform), "/jobs?state=scheduled")
    assert "account=7" not in read_page(start().client(*Permission), "/jobs?state=scheduled")


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("label=A-17", 'does not record label. To find later runs by it, pass history_identifiers=["label"]'),
        ('order_id=7 label="for Ann"', 'pass history_arguments=["mail"]'),
        ("batch_id=7", "history_identifiers excludes it"),
        ("password=hunter2", "masks password as a secret"),
        ("patient_id=7", "no arguments of hidden, because history_no_arguments selects it"),
        ("order_id=7", "A task may have run without leaving a record."),
        ("unknown=A-17", "A task may have run without leaving a record."),
    ],
)
def test_empty_search_says_the_one_thing_that_applies(console, words, expected):
    for path in ("/jobs?id=", "/runs?q="):
        page = read_page(console.client(*Permission), path + words)
        assert (expected in page, "0.5.0" in page) == (True, False)


def test_overview_puts_a_stopped_worker_first_with_its_queue(console, place, monkeypatch):
    monkeypatch.setattr("harness.ops.jobs.system.measure_queues", lambda *_: [QueueStats("mail", 12, 600.0)])
    place.dead("j")
    count_causes(place.database, place.store, "billing")
    report(place, age=100, versions={}, queues={"mail": None})
    page = read_page(console.client(*Permission), "/")
    assert "2 problems need attention" in page
    rows = "w1 is not responding No other worker consumes the queue mail.*12 queued messages.*1 dead letter pay: "
    assert re.search(rows, page)
    assert "No worker reports that it consumes" not in page


def test_throughput_bars_share_one_scale(console, monkeypatch):
    series = {"completed": [327], "retried": [0], "failed": [7]}
    monkeypatch.setattr("harness.ops.jobs.system.System.throughput", lambda *_: series)
    page = console.client(*Permission).get("/").text
    completed, failed = map(float, re.findall(r'<svg class="(?:completed|failed)".*?<rect.*?height="([\d.]+)"', page))
    assert failed < completed / 5


def test_tenant_filter_appears_with_the_first_tenant(console, place):
    client = console.client(*Permission)
    assert 'name="tenant"' not in client.get("/jobs").text + client.get("/jobs?state=scheduled").text
    hold(place)
    console.app.state.access.cache.clear()
    assert 'name="tenant"' in client.get("/jobs?state=scheduled").text
