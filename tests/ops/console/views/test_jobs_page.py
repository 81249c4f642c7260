"""The jobs page, the overview and the API report what each job waits for, and act on exactly the selection."""

import re
from urllib.parse import quote

import pytest
from sqlalchemy import text

from harness.ops.access.identity import Permission
from harness.ops.metrics.health import check_health
from harness.outcomes.state import STATES, Wait
from harness.schema.relay_error import HELD_BY_TRANSACTION, PAUSED, RELEASED, WAITS_FOR, WAITS_ITS_TURN
from harness.store.monitoring.activity import Activity
from harness.store.waiting import JobFilter
from harness.worker.reporting.queues import QueueStats
from tests.rigs.dead_letters import SERVICE
from tests.rigs.waiting_jobs import BEHIND_A_BACKLOG, HOUR, add, add_to_outbox, set_aside

API = "/api/v1"


def listed(client, query):
    return [row["job_id"] for row in client.get(f"{API}/inbox?{query}").json()]


@pytest.fixture
def client(console):
    return console.client(*Permission)


def test_every_row_has_exactly_one_kind(client, place):
    rows = {
        "attempt": {"failure": "transient"},
        "ready": {"failure": "not_ready"},
        "time": {},
        "turn": {"change": set_aside(WAITS_ITS_TURN), "ordering_key": "k", "sequence": 1},
        "turn-2": {"change": set_aside(HELD_BY_TRANSACTION), "ordering_key": "l", "sequence": 2},
        "lease": {"change": set_aside(f"{WAITS_FOR}lock:account:7")},
        "pause": {"change": set_aside(PAUSED)},
        "broker": {"change": set_aside("the broker has no queue")},
        "relay": {"delay": 0},
        "relay-2": {"delay": 0, "change": f"relay_error = '{RELEASED}', leased_until = now()"},
        "relay-3": {"failure": "transient", "change": "created_at = now() - interval '1 day', available_at = now()"},
        "relay-4": {"delay": 0, "change": "leased_until = now()"},
        "worker": {"delay": 0, "failure": "transient", "change": f"leased_until = {HOUR}"},
    }
    for job_id, options in rows.items():
        add(place, job_id, **options)
    kinds = {job_id: job_id.partition("-")[0] for job_id in rows}
    assert {row["job_id"]: row["kind"] for row in client.get(f"{API}/inbox").json()} == kinds
    for kind in set(kinds.values()):
        assert sorted(listed(client, f"waits_for={kind}")) == sorted(job for job in rows if kinds[job] == kind)
    assert sorted(listed(client, "task=pay")) == sorted(rows)
    assert listed(client, "lease=lock:account:7") == ["lease"]
    assert client.get(f"{API}/inbox?state=held&waits_for=time").status_code == 422
    assert "Not ready, next check in" in client.get("/jobs?id=ready").text
    assert "It is waiting for lock:account:7" in client.get("/jobs?id=lease").text


def test_filters_and_pages_cover_each_job_once(client, place):
    for number in range(60):
        add(place, f"j{number}", tenant="AB"[number % 2], failure=("transient", "not_ready")[number % 3 == 0])
    add(place, "other", task="ship", failure="transient")
    assert listed(client, "state=retrying&task=ship&queue=payments") == ["other"]
    assert len(listed(client, "state=retrying&tenant=A")) == 30
    seen, url = [], "/jobs?state=retrying&task=pay"
    while url:
        page = client.get(url).text
        seen += re.findall(r'href="/jobs\?id=(\w+)"', page)
        url = (following := re.search(r'rel="next" href="(.*?)"', page)) and following[1].replace("&amp;", "&")
    assert seen == [f"j{number}" for number in range(60)]


def test_bulk_action_skips_later_jobs_and_needs_its_permission(console, client, place):
    for number in range(55):
        add(place, f"j{number}")
    fields = dict(
        re.findall(r'name="(seen|newest)" value="(\d+)"', client.get("/jobs?state=scheduled&do=now-all").text)
    )
    add(place, "later")
    form = {"act": "now-all", **fields}
    assert console.client(Permission.view, Permission.steer).post("/jobs?state=scheduled", data=form).status_code == 403
    assert "55 jobs made due now" in client.post("/jobs?state=scheduled", data=form, follow_redirects=True).text
    assert listed(client, "state=scheduled") == ["later"]
    assert place.one("SELECT count(*) FROM core.audit_log WHERE action = 'run_now'") == 55

    body = {"action": "postpone", "seconds": 600, "expect": 54}
    assert client.post(f"{API}/inbox/bulk?state=queued", json=body).status_code == 409
    assert len(client.post(f"{API}/inbox/bulk?state=queued", json=body | {"expect": 60}).json()["job_ids"]) == 55
    assert client.post(f"{API}/inbox/bulk?stat=queued", json=body).status_code == 422


def test_selected_jobs_are_cancelled_after_confirmation(client, place):
    for job_id in "abc":
        add(place, job_id)
    form = {"act": "ask-cancel", "id": [1, 3, 99]}
    assert "Cancel 3 jobs?" in client.post("/jobs?state=scheduled", data=form).text
    assert client.post("/jobs?state=scheduled", data=form | {"act": "cancel-chosen"}).status_code == 409
    form |= {"act": "cancel-chosen", "reason": "sent twice"}
    assert "2 jobs cancelled. 1 had" in client.post("/jobs?state=scheduled", data=form, follow_redirects=True).text
    assert place.run("SELECT job_id, reason FROM core.dead_letters ORDER BY 1") == [("a", "revoked"), ("c", "revoked")]
    assert listed(client, "") == ["b"]


def test_stuck_outbox_message_is_listed_and_can_be_cancelled(console, client, place):
    add_to_outbox(place, "mail-1")
    add_to_outbox(place, "mail-2")
    for path in ("/", "/jobs?state=stuck", "/jobs?id=mail-1", f"{API}/inbox"):
        assert "no queue mail" in client.get(path).text, path
    assert "no queue mail" not in console.client(Permission.view, Permission.platform).get("/").text
    [publishing] = [part for part in check_health(console.harness) if part.name == "publishing"]
    assert (publishing.well, "no queue mail" in publishing.text) == (False, True)

    assert client.post(f"{API}/pauses", json={"what": "job", "name": "mail.send", "note": "x"}).status_code == 200
    assert client.post(f"{API}/inbox/run-now", json={"job_id": "mail-2"}).json() == {
        "job_ids": ["mail-2"],
        "warning": "It is still held by the pause of job mail.send.",
    }
    assert client.post("/jobs?id=mail-1", data={"act": "cancel", "reason": "no such queue"}).status_code == 303
    assert (listed(client, ""), listed(client, "state=stuck")) == (["mail-2"], [])
    assert "publishing" not in [part.name for part in check_health(console.harness)]
    letter = place.letter(1)
    assert (letter.job_id, letter.reason, letter.payload["kwargs"]) == ("mail-1", "revoked", {"to": "kim"})
    assert client.post(f"{API}/dead-letters/1/replay").status_code == 202


def test_many_retries_of_a_task_are_a_problem(client, place):
    for number in range(12):
        add(place, f"j{number}", failure="transient")
    add(place, "single", task="ship", failure="transient")
    page = client.get("/").text
    assert ("1 problem needs attention" in page, "503 from the provider" in page) == (True, True)
    assert ("pay is failing" in page, "ship is failing" in page) == (True, False)


@pytest.mark.parametrize(
    ("queue", "is_consumed", "expected"),
    [
        (QueueStats("q", 1200, 900.0), False, "1 problem needs"),
        (QueueStats("q", 1200), False, "1 problem needs"),
        (QueueStats("q", 3, 2.0), False, "Nothing urgent"),
        (QueueStats("q", 1200, None, consumers=2), False, "No worker has been seen"),
        (QueueStats("q", 393, 480.0), True, "1 problem needs"),
        (QueueStats("q", 393, 4.0), True, "No worker has been seen"),
    ],
)
def test_slow_or_unattended_queue_is_a_problem(client, place, monkeypatch, queue, is_consumed, expected):
    monkeypatch.setattr("harness.ops.jobs.system.measure_queues", lambda *_: [queue])
    if is_consumed:
        status = {"run": "r", "name": "w", "completed": 0, "retried": 0, "busy": 0, "concurrency": 1, "running": []}
        with place.database.begin() as session:
            Activity("core").report(session, SERVICE, status | {"queues": {"q": None}})
    assert expected in client.get("/").text
    client.post(f"{API}/pauses", json={"what": "queue", "name": "q", "note": "x"})
    assert "Nothing urgent" in client.get("/").text


def test_jobs_behind_a_blocked_key_are_in_their_order(client, place):
    letter_id = place.dead("first", ordering_key="k", sequence=1)
    place.run("INSERT INTO core.order_places VALUES (:id, 'billing', 'k', '3', 1, true)", id=letter_id)
    for sequence in range(2, 7):  # the relay sets them aside for a random time
        change = f"relay_error = '{WAITS_ITS_TURN}', leased_until = now() + interval '{10 - sequence} hours'"
        add(place, f"s{sequence}", ordering_key="k", sequence=sequence, change=change)
    assert re.findall(r">(s\d)</a>", client.get("/inbox").text) == ["s2", "s3", "s4"]
    assert re.findall(r">(s\d)</a>", client.get("/inbox?key=k").text)[3:] == ["s2", "s3", "s4", "s5", "s6"]


def test_rare_jobs_are_found_without_reading_the_others(console, client, place, monkeypatch):
    monkeypatch.setattr("harness.store.waiting.MAX_COUNTED", 100)  # the plain tasks among which retries are sought
    add(place, "rare", task="ship", failure="transient", delay=7200)
    add(place, "scheduled", task="ship", delay=7200)
    place.run(f"""
        INSERT INTO core.inbox (service, consumer, task, job_id, body, headers, properties, queue, available_at)
        SELECT 'billing', 'billing/pay', 'pay', 'j' || n, '[]', '{{}}', '{{}}', 'q', {HOUR}
        FROM generate_series(1, 20000) n;
        UPDATE core.inbox SET service = 'billing/outbox' WHERE id > 19000; ANALYZE core.inbox""")
    filters = [JobFilter(kinds) for kinds in STATES.values()]
    filters += [JobFilter((Wait.time,), task="ship"), JobFilter(job_ids=("rare",)), JobFilter(id_prefix="ra")]
    filters += [JobFilter(correlation_id="rare"), JobFilter(job_ids=("mail-1",))]
    read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relid = 'core.inbox'::regclass"
    for which in filters:
        with place.database.begin() as session:
            before = session.scalar(text(read))
            place.store.waiting.find(session, SERVICE, which, limit=50)
            assert session.scalar(text(read)) - before < 500, which


@pytest.mark.parametrize("small", [1, 4, 100])
def test_queue_filter_gives_the_same_pages_for_any_size_of_queue(client, place, monkeypatch, small):
    monkeypatch.setattr("harness.store.waiting.SMALL_QUEUE", small)
    add(place, "other", task="ship")
    add(place, "held", delay=1000, change=f"queue = 'mail', {set_aside(PAUSED)}")
    add(place, "urgent", delay=2000, task="ship", change="queue = 'mail', priority = 9")
    add(place, "owned", delay=3000, task="tax", tenant="acme", change="queue = 'mail'")
    add_to_outbox(place, "stuck")
    place.run("UPDATE core.inbox SET queue = 'mail' WHERE job_id = 'row-stuck'")
    first = client.get(f"{API}/inbox?queue=mail&limit=2")
    assert [row["job_id"] for row in first.json()] == ["stuck", "held"]
    assert listed(client, first.links["next"]["url"].lstrip("?")) == ["urgent", "owned"]
    assert listed(client, "queue=mail&state=scheduled&tenant=acme") == ["owned"]
    assert listed(client, "queue=none") == []


def test_small_queue_is_listed_without_scanning_the_index_of_the_others(place):
    add(place, "rare", delay=7200, change="queue = 'mail'")
    place.run(f"""
        INSERT INTO core.inbox (service, consumer, task, job_id, body, headers, properties, queue, available_at)
        SELECT 'billing', 'billing/pay', 'pay', 'j' || n, '[]', '{{}}', '{{}}', 'q', {HOUR}
        FROM generate_series(1, 10000) n; ANALYZE core.inbox""")
    blocks = text("SELECT pg_stat_get_xact_blocks_fetched('core.inbox_parked_idx'::regclass)")
    for queue, expected in (("mail", ["rare"]), ("none", [])):
        with place.database.begin() as session:
            before = session.scalar(blocks)
            found = place.store.waiting.find(session, SERVICE, JobFilter((Wait.time,), queue=queue), limit=50)
            assert [row["job_id"] for row in found] == expected
            assert session.scalar(blocks) - before < 20, queue


def test_jobs_of_other_tenants_and_services_do_not_use_up_a_prefix_search(console, place, monkeypatch):
    monkeypatch.setattr("harness.store.waiting.MAX_PREFIX_MATCHES", 2)
    for number in range(3):
        add(place, f"order-{number}", service="accounts", tenant="acme")
        add(place, f"order-{number}", tenant="globex")
        add(place, f"order-acme-{number}", task="ship", tenant="acme")
    reader = console.reader(Permission.view, Permission.view_payload, tenants={"acme"})
    assert [row["job_id"] for row in reader.jobs.search("order")[1]] == [f"order-acme-{number}" for number in range(3)]


def test_capped_prefix_search_includes_the_exact_id(console, place, monkeypatch):
    monkeypatch.setattr("harness.store.waiting.MAX_PREFIX_MATCHES", 2)
    for number in range(3):
        add(place, f"order-{number}")
    add(place, "order", task="ship")
    found = console.reader(*Permission).jobs.search("order", limit=2)[1]
    assert [row["job_id"] for row in found] == ["order-0", "order"]


def test_search_that_hidden_jobs_could_use_up_says_that_there_may_be_more(console, client, place):
    add(place, "order-1", tenant="acme")
    limited = console.client(Permission.view, Permission.view_payload, tenants={"acme"})
    assert "There may be more" in limited.get("/jobs?id=order").text
    assert "There may be more" not in client.get("/jobs?id=order").text


def test_overview_shows_an_error_after_the_counted_example_has_finished(client, place, monkeypatch):
    monkeypatch.setattr("harness.ops.cache.EVERY", 3600.0)
    for number in range(10):
        add(place, f"j{number}", failure="transient")
    client.get("/")
    place.run("DELETE FROM core.inbox WHERE job_id = 'j9'")
    assert "HTTPError: 503 from the provider" in client.get("/").text


def test_overview_shows_each_retrying_task_with_its_own_error(client, place):
    for task in ("pay", "ship"):
        for number in range(10):
            add(place, f"{task}-{number}", task=task, failure="transient")
    place.run("UPDATE core.inbox SET failures = jsonb_set(failures, '{0,message}', to_jsonb(task || ' is down'))")
    shown = re.findall(
        r"(\w+) is failing and being retried.*?HTTPError: (\w+) is down", client.get("/").text, re.DOTALL
    )
    assert shown == [("pay", "pay"), ("ship", "ship")]


@pytest.mark.parametrize(("kind", "change"), BEHIND_A_BACKLOG.items(), ids=BEHIND_A_BACKLOG)
def test_overview_counts_retries_that_wait_behind_a_backlog(client, place, kind, change):
    for number in range(10):
        add(place, f"new-{number}", task="ship", delay=0, change=change)
        add(place, f"early-{number}", task="ship", delay=0, failure="not_ready", change=change)
        add(place, f"failed-{number}", delay=0, failure="transient", change=change)
    page = client.get("/").text
    assert re.findall(r"(\w+) is failing and being retried", page) == ["pay"]
    assert "HTTPError: 503 from the provider" in page
    assert f"/jobs?task=pay&amp;for={kind}" in page


def test_select_box_escapes_its_options_and_marks_the_chosen_one(client):
    page = client.get("/jobs", params={"task": '"><b>'}).text
    assert '<option value="pay">pay</option><option value="&#34;&gt;&lt;b&gt;" selected>&#34;&gt;&lt;b&gt;<' in page
    assert '<option value="pay" selected>' in client.get("/jobs?task=pay").text


def test_capped_counts_say_so(client, place, monkeypatch):
    for module in ("store.waiting", "ops.console.views.waits"):
        monkeypatch.setattr(f"harness.{module}.MAX_COUNTED", 12)
    for number in range(13):
        add(place, f"j{number}", failure="transient")
    for path, expected in (("/", "12+ waiting"), ("/inbox", "at least"), ("/jobs", "12+")):
        assert expected in client.get(path).text, path


@pytest.mark.slow
def test_pages_work_with_old_grants(client, place, old_grants):
    add(place, "a", failure="transient", correlation_id="c")
    add_to_outbox(place, "mail-1")
    old_grants()
    client.app.state.access.database.dispose()
    pages = ["/", "/inbox", "/jobs?id=a", "/jobs?id=mail-1", f"{API}/running", f"{API}/tasks", f"{API}/inbox?task=pay"]
    for path in [*pages, *(f"/jobs?state={state}" for state in (*STATES, "running", "tasks"))]:
        assert client.get(path).status_code == 200, path
    assert "migrate" in client.get("/limits").text
    assert client.post("/jobs?id=a", data={"act": "cancel", "reason": "twice"}).status_code == 303


def test_names_and_errors_stay_text(client, place):
    markup = "<i>{{7}}%s"
    add(place, markup, task=markup, tenant=markup, ordering_key=markup, change=set_aside(f"{WAITS_FOR}{markup}"))
    add_to_outbox(place, f"{markup}2", markup)
    given = quote(markup)
    for query in (f"id={given}", f"id={given}2", "state=stuck", f"lease={given}&task={given}&tenant={given}"):
        page = client.get(f"/jobs?{query}").text
        assert (markup in page, "&lt;i&gt;{{7}}%s" in page) == (False, True), query
    assert markup not in client.get("/").text


def test_related_jobs_include_the_first_of_their_correlation(client, place):
    for job_id in ("root", "child", "sibling"):
        add(place, job_id, correlation_id="root")
    add(place, "unrelated", correlation_id="unrelated")
    assert sorted(re.findall(r">(\w+)</a> is waiting", client.get("/jobs?id=child").text)) == ["root", "sibling"]
