"""Pages and actions state only what is so, for jobs and dead letters in states that need no worker."""

import html
import json
import re
from dataclasses import replace

import pytest

from harness import Limit
from harness.core.failure import Reason
from harness.ops.access.identity import Permission
from harness.ops.jobs import remote, search
from harness.ops.letters import bulk
from harness.ops.letters.causes import count_causes
from harness.schema.relay_error import PAUSED, WAITS_FOR, WAITS_ITS_TURN
from harness.store import message_search
from harness.store.pauses import What
from tests.ops.console.scenes import API, read_page, report
from tests.rigs.dead_letters import SERVICE, message
from tests.rigs.waiting_jobs import HOUR, add, add_to_outbox, set_aside


@pytest.fixture
def client(console):
    return console.client(*Permission)


@pytest.fixture
def admin(console):
    return console.reader(*Permission, name="kim")


def fail(console, *job_ids, **more):
    letters = [console.place.dead(job_id, **more) for job_id in job_ids]
    count(console)
    return letters


def count(console):
    count_causes(console.place.database, console.place.store, SERVICE)
    console.app.state.access.cache.clear()


def submit(client, url, **form):
    """Post a form, and return the text of the page that follows."""
    answer = client.post(url, data=form)
    assert answer.status_code == 303, answer.text
    return read_page(client, answer.headers["location"])


# -- actions


def test_postponing_a_selection_moves_only_the_jobs_that_are_due_sooner(client, place):
    add(place, "soon", delay=60)
    add(place, "late", delay=86_400)
    page = submit(client, "/jobs?state=scheduled", act="postpone-chosen", id=[1, 2], reason="bank down")
    assert "1 job postponed. 1 job is already due later" in page
    assert place.run("SELECT job_id FROM core.inbox WHERE available_at > now() + interval '2 h'") == [("late",)]
    answer = client.post(f"{API}/inbox/postpone", json={"job_id": "late", "seconds": 60}).json()
    assert answer == {"job_ids": [], "warning": "It is already due later, and was left unchanged."}
    assert place.run("SELECT job_id FROM core.audit_log WHERE action = 'postponed'") == [("soon",)]


def test_expiry_is_no_obstacle_to_a_job_that_has_run(client, place):
    sent = message("j")
    add(place, "j", failure="transient", message=replace(sent, headers=sent.headers | {"expires": "2020-01-01T00:00Z"}))
    assert client.post(f"{API}/inbox/postpone", json={"job_id": "j", "seconds": 7200}).json() == {"job_ids": ["j"]}


def test_run_now_says_what_still_holds_a_job(client, admin, place):
    add(place, "limited", change=set_aside(f"{WAITS_FOR}limit:bank"))
    assert "still held by a lock or a limit" in submit(client, "/jobs?id=limited", act="now")
    add(place, "paused")
    admin.pausing.pause(What.queue, "payments", "bank down")
    assert "The queue payments is paused by kim: bank down" in read_page(client, "/jobs?id=paused")
    page = submit(client, "/jobs?id=paused", act="now")
    assert "still held by the pause of queue payments" in page
    assert ("Paused It has not taken effect" in page, "due now" in page) == (True, False)
    assert "pause of queue payments" in client.post(f"{API}/inbox/run-now", json={"job_id": "paused"}).json()["warning"]


def test_resuming_a_worker_names_the_paused_queue(client, admin, place, monkeypatch):
    monkeypatch.setattr(remote, "send", lambda *args, **kwargs: {"w1": [False]})
    report(place, versions={})
    assert "consuming again" in submit(client, "/workers", act="undrain", name="w1")
    admin.pausing.pause(What.queue, "payments", "bank down")
    assert "No worker consumes a paused queue: payments" in submit(client, "/workers", act="undrain", name="w1")
    assert "payments" in client.post(f"{API}/workers/resume", json={"name": "w1"}).json()["warning"]


def test_task_without_a_record_has_a_page_after_its_termination(client, place):
    entry = {"actor": "kim", "action": "terminated", "consumer": f"{SERVICE}/pay", "job_id": "j", "reason": "stuck"}
    with place.database.begin() as session:
        place.store.audit.write(session, service=SERVICE, tenant="acme", **entry)
    assert re.search(
        "Terminated Its worker was told to end it .* Terminated by kim: stuck", read_page(client, "/jobs?id=j")
    )


def test_limit_key_with_stray_whitespace_is_refused_unless_a_job_has_it(console, client, place):
    @console.harness.job(name="export", shared=False, limits=[Limit("orgs", key="{org}", concurrency=1)])
    def export(org: str) -> None: ...

    override = {"act": "override", "name": "orgs", "key": "acme ", "concurrency": "2", "reason": "upgraded"}
    refused = client.post("/limits", data=override)
    assert (refused.status_code, "ends with whitespace" in refused.text) == (409, True)
    add(place, "j", task="export", change=set_aside(f"{WAITS_FOR}limit:orgs:acme "))
    assert client.post("/limits", data=override).status_code == 303


@pytest.mark.parametrize(
    ("url", "form", "kept"),
    [
        (
            "/causes/1",
            {"act": "replay", "seen": 9, "rate": "1", "stop": ""},
            ['"1" selected>1 per', '"" selected>Never'],
        ),
        ("/causes/1", {"act": "mute", "reason": " ", "until": "86400"}, ['"86400" selected']),
        ("/causes/1", {"act": "discard", "seen": 2, "number": "3", "reason": "old"}, ['value="3"', 'value="old"']),
        (
            "/inbox",
            {"act": "pause", "kind": "job", "name": "typo", "reason": "x", "until": "28800"},
            ['"28800" selected'],
        ),
        ("/dead-letters", {"act": "replay-chosen", "id": [1, 3]}, ['"a" checked', '"doubt" checked', '"b">']),
        ("/dead-letters", {"act": "discard-chosen", "id": [2], "reason": " "}, ['name="id" value="2"', "Discard 1"]),
        ("/jobs?state=scheduled", {"act": "postpone-chosen", "id": [1], "until": "28800"}, ['"28800" selected']),
    ],
)
def test_rejected_form_keeps_its_input(console, client, place, url, form, kept):
    fail(console, "a", "b")
    place.dead("doubt", reason=Reason.outcome_unknown)
    add(place, "j")
    answer = client.post(url, data=form)
    assert (answer.status_code, [each for each in kept if each not in answer.text]) == (409, [])


# -- search


def find(client, words):
    page = client.get("/jobs", params={"id": words}).text
    return sorted(re.findall(r'<a class="id" href="/jobs\?id=([^"]*)"', page))


def test_search_finds_an_argument_in_every_waiting_state(console, client, place, monkeypatch):
    monkeypatch.setattr(message_search, "WINDOW", 3)
    monkeypatch.setattr(message_search, "MAX_CANDIDATES", 2)
    holds = {"paused": PAUSED, "limited": f"{WAITS_FOR}limit:bank", "ordered": WAITS_ITS_TURN, "stuck": "no route"}
    states = {name: {"change": set_aside(reason)} for name, reason in holds.items()}
    states |= {"scheduled": {}, "due": {"delay": 0}, "retrying": {"failure": "transient"}}
    states |= {"sent": {"delay": 0, "change": f"leased_until = {HOUR}"}}
    for job_id, options in states.items():
        add(place, job_id, message=message(job_id, args=[400]), tenant="acme", **options)
    add(place, "other-value", message=message("other-value", account=4000, points=400))
    add(place, "text", message=message("text", account=1, city="北京", password="dummy-secret"))
    add_to_outbox(place, "mail-1")
    assert find(client, "account=400") == sorted(states)
    assert find(client, "400") == sorted([*states, "other-value"])
    assert find(client, "account=4000 points=400") == ["other-value"]
    assert (find(client, "北京"), find(client, "to=kim"), find(client, "mail-")) == (["text"], ["mail-1"], ["mail-1"])
    assert find(client, "dummy-secret") == []
    assert find(console.client(Permission.view, Permission.view_payload, tenants={"globex"}), "400") == []


def test_search_that_runs_out_of_time_counts_what_it_left_out(client, place, monkeypatch):
    monkeypatch.setattr(message_search, "WINDOW", 2)
    monkeypatch.setattr(search, "TIME_LIMIT", 0)
    for number in range(5):
        add(place, f"j{number}", message=message(f"j{number}", account=number))
    assert "Not searched: the arguments of the 3 oldest tasks in PostgreSQL" in read_page(client, "/jobs?id=account=0")


# -- pages


def test_system_agrees_with_workers(client, place):
    report(place, versions={})
    report(place, "w2", age=120, versions={})
    assert all("<h1>w2 is not responding</h1>" in client.get(path).text for path in ("/system", "/workers"))


def test_emptied_last_page_shows_the_previous_one(console, client):
    fail(console, *(f"job-{number:03}" for number in range(102)))
    page = submit(client, "/dead-letters?before=3", act="discard-chosen", id=[1, 2], reason="tests")
    assert [each in page for each in ("100 dead letters", "job-002", "job-051", "job-052")] == [True, True, True, False]


def test_reopened_cause_shows_its_running_replay(console, client):
    fail(console, "a", "b")
    submit(client, "/causes/1", act="replay", seen=2, rate=1)
    page = read_page(client, "/causes/1")
    assert [each in page for each in ("Replaying 2", " Stop ", "Replay all")] == [True, True, False]


def test_cause_that_recurs_is_failing_since_then(console, client, admin, place):
    [letter] = fail(console, "old", tenant="acme")
    place.run("UPDATE core.cause_tenants SET first_at = now() - interval '30 days'")
    admin.review.discard(letter, "paid by hand")
    count(console)
    for job_id, tenant in (("new", "globex"), ("newer", "acme")):
        fail(console, job_id, tenant=tenant)
        assert re.search(r"Still failing since \d+ s ago", read_page(client, "/causes"))


def test_job_that_fails_twice_is_one_job(console, client, admin, place):
    admin.review.replay(*fail(console, "j"))
    place.run("DELETE FROM core.inbox")
    fail(console, "j")
    assert "It has 1 open job, and at least 2 failures" in read_page(client, "/causes/1")


def test_muted_cause_says_who_muted_it_and_until_when(console, client):
    fail(console, "j")
    assert re.search(
        r"Muted by ann until (\w+ )?\d\d:\d\d ?: known", submit(client, "/causes/1", act="mute", reason="known")
    )


def test_audit_shows_a_bulk_discard_as_one_entry_and_filters_by_dead_letter_and_actor(console, client, admin, place):
    admin.review.discard(*fail(console, "first"), "paid by hand")
    fail(console, *(f"job-{number}" for number in range(77)))
    submit(client, "/causes/1", act="discard", seen=77, number=77, reason="tests")
    assert "started a bulk discard of 77 dead letters" in read_page(client, "/audit")
    bulk.drive(place.database, place.store, SERVICE, place.events)

    def entries(query=""):
        return re.findall(r'<th scope="row">.*?</span>([^<]*)', client.get(f"/audit?{query}").text)

    assert entries() == ["discarded 77 dead letters", "discarded dead letter 1"]
    assert entries("q=1") == entries("q=first") == ["discarded dead letter 1"]
    assert entries("who=kim") == ["discarded dead letter 1"]
    assert '<input name="who"' in client.get("/audit").text


# -- permissions


def test_viewer_reads_no_job_id_in_generated_text(console, admin, place):
    edited, replayed, _ = fail(console, "hidden-1", "hidden-2", "hidden-3")
    admin.review.edit(edited, {"account": 8}, "wrong account")
    admin.review.replay(replayed)
    fail(console, "hidden-4#abc", reason=Reason.conflict)
    add(place, "hidden-5")
    admin.steering.postpone(["hidden-5"], 7200, "later")
    admin.steering.cancel("hidden-5", "ordered twice")
    count(console)
    viewer = console.client(Permission.view, Permission.platform, Permission.audit)
    paths = ["/", "/causes", "/dead-letters?which=closed", "/inbox", "/jobs?state=queued", "/audit", "/causes/1"]
    paths += [f"{API}/{name}" for name in ("dead-letters", "causes", "inbox", "audit")]
    paths += [f"{root}/dead-letters/{letter}" for root in ("", API) for letter in range(1, 6)]
    for path in paths:
        answer = viewer.get(path)
        assert (answer.status_code, re.findall("hidden-.", html.unescape(answer.text))) == (200, []), path
    assert "replaced by a new job: wrong account" in json.dumps(viewer.get(f"{API}/dead-letters/{edited}").json())
    assert "hidden-1~1" in console.client(*Permission).get(f"{API}/dead-letters/{edited}").text


def test_bulk_action_returns_job_ids_only_to_a_user_who_may_read_them(console, client, place):
    add(place, "hidden-1")
    blind = console.client(*set(Permission) - {Permission.view_payload})
    answers = [each.post(f"{API}/inbox/bulk", json={"action": "run-now", "expect": 1}) for each in (blind, client)]
    assert [answer.json()["job_ids"] for answer in answers] == [[None], ["hidden-1"]]


def test_probe_is_advised_only_to_a_user_who_may_start_it(console, client):
    fail(console, *"abcdefghijk")
    other = console.client(*set(Permission) - {Permission.bulk})
    assert ["as a probe" in read_page(each, path) for each in (client, other) for path in ("/", "/causes/1")] == [
        *(True, True),
        *(False, False),
    ]


def test_auditor_starts_at_the_audit_log(console):
    auditor = console.client(Permission.audit, Permission.platform)
    page = auditor.get("/", follow_redirects=True)
    assert (page.status_code, page.url.path, "/workers" in page.text) == (200, "/audit", False)
