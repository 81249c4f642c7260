"""What workers report is shown within the viewer's rights, and what they cannot report is shown as unknown."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime, timedelta
from itertools import count
from types import SimpleNamespace
from unittest import mock

import pytest
import redis
from celery import Celery, chord, group
from celery.concurrency.solo import TaskPool as SoloPool

from harness.brokers.workflows import read_workflow
from harness.ops.access.identity import Permission
from harness.store.monitoring.activity import MAX_LISTED
from harness.worker.reporting.queues import BROKER_TIMEOUT, QueueStats, _probes, measure_queues
from harness.worker.reporting.unfinished import HeldTasks
from tests.features.history.sample import record, run
from tests.ops.console.scenes import PAGES, hold, read_page, report
from tests.rigs.silent_proxy import SilentProxy

VIEW, PAYLOAD = Permission.view, Permission.view_payload


@pytest.fixture
def console(start):
    return start(track=["*"], history="ids", level_argument="level")


@pytest.mark.slow
def test_held_tasks_are_limited_to_tenant_permission_and_clearance(console, place):
    hold(place)
    paths = (*PAGES, "/jobs?id=id-A", "/jobs?id=root", "/jobs?id=id-", "/api/v1/jobs/id-A")

    def read_all(client):
        return " ".join(client.get(path).text for path in paths)

    own = console.client(VIEW, PAYLOAD, tenants={"A"})
    shown = read_all(own)
    assert ("value-A" in shown, "-B" in shown) == (True, False)
    assert "Scheduled 1 " in read_page(own, "/jobs")
    assert own.get("/jobs?id=id-B").status_code == own.get("/jobs?id=value-B").status_code == 404
    assert place.run("SELECT DISTINCT tenant FROM core.audit_log WHERE action = 'viewed'") == [("A",)]
    shown = read_all(console.client(VIEW, tenants={"A"}))
    assert ("task-A" in shown, "value-" in shown) == (True, False)
    assert "task-" not in read_all(console.client(*Permission, clearance=2))
    assert {console.client(PAYLOAD).get(path).status_code for path in PAGES} == {403}
    for act in ("drain", "undrain"):
        steerer = console.client(VIEW, Permission.steer, tenants={"A"})
        assert steerer.post("/workers", data={"act": act, "name": "w1"}).status_code == 403


def test_count_is_whole_and_search_says_what_it_left_out(console, place):
    hold(place, total=100_000)
    client = console.client(*Permission)
    assert "Scheduled 100,000 " in read_page(client, "/jobs")
    assert "Not searched: 99,998 tasks in workers" in read_page(client, "/jobs?id=order_id=7")


def test_silent_broker_is_unknown_not_zero(console, place, monkeypatch):
    monkeypatch.setattr("harness.ops.jobs.system.measure_queues", lambda *_: [QueueStats("q")])
    report(place)
    assert "Queued unknown" in read_page(console.client(*Permission), "/jobs")


def test_silent_worker_is_listed_for_an_hour_unless_it_shut_down(console, place):
    for name, age, more in (("frozen", 3000, {}), ("old", 4000, {}), ("stopped", 100, {"is_stopped": True})):
        report(place, name, age, versions={}, **more)
    client = console.client(*Permission)
    assert [each["name"] for each in client.get("/api/v1/workers").json()] == ["frozen"]
    assert "frozen is not responding" in read_page(client, "/")


def test_recorded_run_outranks_a_stale_report(console, place):
    hold(place)
    record(place.database, [run("id-A", task="task-A", tenant="A")._replace(finished_at=datetime.now(UTC))])
    assert [each["status"] for each in console.client(*Permission).get("/api/v1/jobs/id-A").json()] == ["completed"]


def test_fence_of_a_renamed_job_outranks_a_stale_report(console, place):
    @console.harness.job(name="task-A", shared=False, consumer="former")
    def renamed() -> None: ...

    hold(place)
    place.done("id-A", task="former")
    found = console.client(*Permission).get("/api/v1/jobs/id-A").json()
    assert [(each["task"], each["status"]) for each in found] == [("task-A", "completed")]


def test_cancelled_job_is_not_queued_while_its_errback_waits(console, place):
    pay = console.celery.tasks["pay"]
    with place.database.begin() as session:
        console.harness.enqueue(session, pay.s(1).set(countdown=3600, link_error=pay.si(2)), job_id="id-A")
    assert console.harness.cancel("id-A") == "cancelled"
    assert len(place.run("SELECT FROM core.inbox")) == 1
    client = console.client(*Permission)
    assert [each["status"] for each in client.get("/api/v1/jobs/id-A").json()] == ["dead"]
    assert "Run now" not in client.get("/jobs?id=id-A").text


def test_copy_that_its_fence_will_stop_is_a_note_on_the_finished_job(console, place):
    place.done("id-A", task="pay")
    with place.database.begin() as session, console.harness.sending(session):
        console.celery.tasks["pay"].apply_async((1,), task_id="id-A")
    found = console.client(*Permission).get("/api/v1/jobs/id-A").json()
    assert [each["status"] for each in found] == ["completed"]
    assert "Another message with its ID is waiting." in read_page(console.client(*Permission), "/jobs?id=id-A")


@pytest.mark.parametrize(
    ("back", "expected"),
    [
        ("/jobs?id=a%20b&do=stack", "/jobs?id=a%20b&do=stack"),
        ("/dead-letters/7", "/dead-letters/7"),
        *((each, "/") for each in ("//example.org", "/\\example.org", "https://example.org/", "/sign-out", "/jobs/..")),
    ],
)
def test_sign_in_returns_only_to_a_page(console, back, expected):
    browser = console.browser()
    if back == expected:
        form = browser.get(back, follow_redirects=True).text
        assert f'name="back" value="{back.replace("&", "&amp;")}"' in form
    assert browser.post("/sign-in", data={"token": console.token(VIEW), "back": back}).headers["location"] == expected


def test_snapshot_of_many_eta_tasks_touches_only_those_that_it_lists():
    touched = set()

    class Request(SimpleNamespace):
        @property
        def id(self):
            touched.add(self.number)
            return str(self.number)

    held = HeldTasks()
    now = datetime.now(UTC)
    for number in reversed(range(-10, 100_000)):
        eta = now + timedelta(hours=number + 0.5)
        held.add(Request(number=number, eta=eta, task=None, request_dict={"retries": number % 2}))
    states = held.read(None, (), 0)
    assert (states["scheduled"].total, states["retrying"].total) == (50_000, 50_000)
    assert touched == set(range(2 * MAX_LISTED))


def test_first_message_of_a_canvas_names_the_id_that_its_sender_got():
    with Celery(broker="memory://", backend="cache+memory://", set_as_current=False) as app:
        a, b, c = (app.signature(name, queue="canvas") for name in "abc")
        canvases = (
            lambda: a.clone() | b.clone() | c.clone(),
            lambda: group(a.clone(), b.clone(), app=app),
            lambda: group(a.clone() | b.clone(), a.clone() | c.clone(), app=app),
            lambda: chord([a.clone(), b.clone()], c.clone(), app=app),
            lambda: a.clone() | group(b.clone(), c.clone(), app=app),
            lambda: a.clone() | group(b.clone(), b.clone(), app=app) | c.clone(),
        )
        with app.connection() as connection:
            for number, build in enumerate(canvases):
                result = build().delay()
                first = connection.default_channel.basic_get("canvas", no_ack=True)
                connection.default_channel.queue_purge("canvas")
                connection.default_channel.queue_purge("celery")
                assert result.id in read_workflow(first.headers, json.loads(first.body)).links, number
    for payload in (None, {}, [0, 0, {"chain": [7]}], [0, 0, {"chord": {"options": 1}}], [0, 0, {"chain": "x"}]):
        assert read_workflow({}, payload) == ([], [])


def test_finished_id_that_was_sent_again_is_queued(console, place, redis_url, monkeypatch):
    monkeypatch.setattr("harness.worker.reporting.queues.BROKER_TIMEOUT", 60)
    record(place.database, [run("again", task="mail")._replace(finished_at=datetime.now(UTC))])
    with console.harness.app as app:
        app.conf.broker_url = redis_url
        app.send_task("mail", task_id="again")
        assert [each["status"] for each in console.client(*Permission).get("/api/v1/jobs/again").json()] == ["queued"]
        [life] = console.reader(*Permission).tasks.complete("again", [], payload=False, thorough=True)
        assert (life.status, life.unfinished.ahead) == ("queued", 0)


def test_api_does_not_deny_a_queued_task_while_the_broker_is_slow(console, redis_url):
    with console.harness.app as app, closing(SilentProxy(redis_url)) as proxy:
        app.conf.broker_url = proxy.url
        app.send_task("mail", task_id="queued")
        client = console.client(*Permission)
        proxy.accepting.clear()
        response = client.get("/api/v1/jobs/queued")
        proxy.resume()
        for thread in threading.enumerate():
            if thread.name == "harness-queues":
                thread.join(60)
        assert (response.status_code, response.headers["Retry-After"]) == (503, "5"), response.text


@pytest.mark.parametrize("earlier", [QueueStats("celery", 0), QueueStats("celery")], ids=["empty", "unreachable"])
def test_api_finds_a_task_that_was_sent_after_the_queues_were_measured(console, redis_url, monkeypatch, earlier):
    monkeypatch.setattr("harness.worker.reporting.queues.BROKER_TIMEOUT", 60)
    monkeypatch.setattr("harness.ops.cache.EVERY", 600)
    with console.harness.app as app:
        app.conf.broker_url = redis_url
        client = console.client(*Permission)
        with mock.patch("harness.ops.jobs.system.measure_queues", return_value=[earlier]):
            client.get("/api/v1/jobs/other")
        app.send_task("mail", task_id="queued")
        assert client.get("/api/v1/jobs/queued").status_code == 200


@pytest.mark.slow
def test_concurrent_lookups_take_turns_at_a_healthy_broker(console, redis_url, monkeypatch):
    def read(*arguments):
        time.sleep(0.1)  # so that the searches overlap
        return lrange(*arguments)

    lrange = redis.Redis.lrange
    monkeypatch.setattr("harness.worker.reporting.queues.BROKER_TIMEOUT", 60)
    monkeypatch.setattr(redis.Redis, "lrange", read)
    with console.harness.app as app, ThreadPoolExecutor(24) as threads:
        app.conf.broker_url = redis_url
        for number in range(12):
            app.send_task("mail", task_id=f"id-{number}")
        client = console.client(*Permission)
        responses = threads.map(client.get, [f"/api/v1/jobs/id-{number}" for number in range(24)])
        assert [response.status_code for response in responses] == [200] * 12 + [404] * 12


@pytest.mark.slow
def test_silent_broker_ties_up_four_threads_and_delays_no_later_caller(console, redis_url, monkeypatch):
    def list_probes():
        return [thread for thread in threading.enumerate() if thread.name == "harness-queues"]

    for thread in list_probes():  # of earlier tests
        thread.join(60)
    monkeypatch.setattr("harness.worker.reporting.queues.get_queue_length", lambda *_: answered.wait(120) and 0)
    answered = threading.Event()
    console.harness.app.conf.broker_url = redis_url
    with ThreadPoolExecutor(8) as threads:
        try:
            depths = threads.map(lambda _: measure_queues(console.harness, ["mail"])[0].depth, range(8))
            assert ([*depths], len(list_probes())) == ([None] * 8, 4)
            time.sleep(BROKER_TIMEOUT)  # until the last of them is overdue
            with mock.patch.object(_probes._free, "acquire", wraps=_probes._free.acquire) as acquire:
                assert measure_queues(console.harness, ["mail"]) == [QueueStats("mail")]
            acquire.assert_called_once_with(timeout=0)
        finally:
            answered.set()
            for thread in list_probes():
                thread.join(60)


@pytest.mark.parametrize(
    ("limit", "answered", "error", "status"),
    [
        pytest.param(3, 9, None, 404, id="too-long"),
        pytest.param(3, 1, redis.TimeoutError, 404, id="too-long-and-slow"),
        pytest.param(3, 0, redis.TimeoutError, 503, id="too-long-and-silent"),
        pytest.param(100, 1, redis.TimeoutError, 503, id="interrupted"),
        pytest.param(100, 0, redis.exceptions.NoPermissionError, 404, id="forbidden"),
        pytest.param(100, 99, None, 404, id="searched"),
    ],
)
def test_unknown_id_gets_503_only_if_another_search_may_find_it(
    console, redis_url, monkeypatch, limit, answered, error, status
):
    for name, value in {"BROKER_TIMEOUT": 60, "MAX_SEARCHED": limit, "SEARCH_PAGE": 2}.items():
        monkeypatch.setattr(f"harness.worker.reporting.queues.{name}", value)
    lrange, calls = redis.Redis.lrange, count()

    def read(*arguments):
        if error and next(calls) >= answered:
            raise error
        return lrange(*arguments)

    monkeypatch.setattr(redis.Redis, "lrange", read)
    with console.harness.app as app:
        app.conf.broker_url = redis_url
        for _ in range(6):
            app.send_task("mail")
        assert console.client(*Permission).get("/api/v1/jobs/unknown").status_code == status


def test_id_of_a_workflow_names_the_tasks_that_the_viewer_may_see(console, place):
    hold(place)
    response = console.client(VIEW, PAYLOAD, tenants={"A"}).get("/api/v1/jobs/root")
    assert response.status_code == 404
    assert response.json()["detail"].endswith("its workflow are task-A id-A: scheduled on w1.")
    for client in (console.client(VIEW, tenants={"A"}), console.client(VIEW, PAYLOAD, tenants={"C"})):
        assert client.get("/api/v1/jobs/root").json() == client.get("/api/v1/jobs/other").json()


def test_empty_search_says_what_it_cannot_find(console):
    for path in ("/jobs?id=order.id=4711", "/runs?q=order.id=4711"):
        client = console.client(*Permission)
        assert "A task may have run without leaving a record. What can be found? Signed in" in read_page(client, path)
        assert "do=rules" in client.get(path).text
        assert "A run that release 0.5.0 recorded is found only by" in read_page(client, f"{path}&do=rules")


def test_notice_says_task_in_an_app_that_tracks(console):
    assert "Discarded. The task will not run." in read_page(console.client(*Permission), "/dead-letters?told=discarded")


def test_task_that_falls_due_in_a_busy_solo_worker_stays_listed():
    held = HeldTasks()
    held.add(SimpleNamespace(id="due", eta=datetime.now(UTC) - timedelta(seconds=5), task=None, request_dict={}))
    consumer = SimpleNamespace(pool=SoloPool.__new__(SoloPool))
    running = type("Request", (), {"time_start": time.time() - 60})()
    assert held.read(consumer, [running], 0)["scheduled"].total == 1
    assert held.read(consumer, [], 0)["scheduled"].total == 0


def test_worker_with_the_name_of_another_does_not_make_its_tasks_zero(console, place):
    hold(place)
    report(place, "twin", versions={}, unfinished={})
    place.run("""UPDATE core.workers SET status = status || '{"name": "w1"}'""")
    client = console.client(*Permission)
    assert "Scheduled unknown" in read_page(client, "/jobs")
    assert "Several workers have just reported under this name" in read_page(client, "/workers")
