"""The console and the API name a replay's queue, clear its time limits, and say why it waits."""

from dataclasses import replace

import pytest

from harness.failures.failure import Reason
from harness.failures.reasons import TRACKED
from harness.ops.access.identity import Permission
from harness.ops.letters.bulk import drive
from harness.store.fence import FenceState
from tests.ops.console.conftest import EVERYTHING
from tests.rigs.dead_letters import SERVICE, message

TICKED = 'name="current_limits" checked'


def time_out(console, job_id):
    sent = message(job_id, account=7)
    sent = replace(sent, headers=sent.headers | {"timelimit": [2, 1]})
    console.place.dead(job_id, reason=Reason.timed_out, message=sent)
    console.reader(*EVERYTHING).triage.update()


def declare_limits(console, hard, soft):
    task = console.harness.app.tasks["pay"]
    task.time_limit, task.soft_time_limit = hard, soft


def advance(place):
    return drive(place.database, place.store, SERVICE, place.events)


@pytest.mark.parametrize(
    ("page", "count", "form"),
    [
        ("/dead-letters/1", 1, {"act": "replay"}),
        ("/dead-letters", 2, {"act": "replay-chosen", "id": "1"}),
        ("/causes/1", 1, {"act": "replay-one"}),
        ("/causes/1", 11, {"act": "probe"}),
        ("/causes/1?do=replay", 2, {"act": "replay", "seen": "2"}),
    ],
)
@pytest.mark.parametrize(("box", "limits"), [({"current_limits": "on"}, [None, None]), ({}, [2, 1])])
def test_each_replay_form_offers_current_limits(console, place, page, count, form, box, limits):
    for number in range(count):
        time_out(console, f"j{number}")
    client = console.client(*EVERYTHING - {Permission.edit})
    assert TICKED not in (shown := client.get(page).text)
    assert 'name="current_limits"' in shown
    declare_limits(console, 120, 100)
    shown = client.get(page).text
    assert TICKED in shown
    assert "No worker is known to read the queue &#39;payments&#39;" in shown
    assert client.post(page, data=form | box).status_code == 303
    advance(place)
    assert place.waiting("j0").message.headers["timelimit"] == limits


@pytest.mark.parametrize(
    ("route", "body"), [("1/replay", {}), ("bulk", {"action": "replay", "expect": 2, "rate": 0.001})]
)
def test_api_clears_only_the_limits_of_what_it_has_replayed(console, place, route, body):
    time_out(console, "a")
    time_out(console, "b")
    response = console.client(*EVERYTHING).post(f"/api/v1/dead-letters/{route}", json=body | {"current_limits": True})
    assert response.status_code == 202
    advance(place)
    assert place.waiting("a").message.headers["timelimit"] == [None, None]
    assert place.letter(2).message.headers["timelimit"] == [2, 1]
    assert place.one("SELECT details -> 'time_limits' -> 'from' FROM core.audit_log WHERE action = 'replayed'") == [
        2,
        1,
    ]


def test_box_is_ticked_only_if_a_limit_is_longer_and_none_is_shorter(console):
    time_out(console, "a")
    client = console.client(*EVERYTHING)
    for limits, is_ticked in {(2, 1): False, (2.5, 1): True, (60, None): False, (60, 0.5): False}.items():
        declare_limits(console, *limits)
        assert (TICKED in client.get("/dead-letters/1").text) == is_ticked, limits


def test_safe_replay_says_what_repeats(console, place):
    shown = console.client(*EVERYTHING).get(f"/dead-letters/{place.dead('a')}").text
    assert "Its database writes happen once. Emails and API calls run again." in shown
    assert "current_limits" not in shown


def test_moved_replay_keeps_its_attempts_and_outdates_its_message(console, place):
    client = console.client(*EVERYTHING)
    route = f"/api/v1/dead-letters/{place.dead('a')}/replay"
    client.post(route)
    place.run("UPDATE core.inbox SET attempts = 2")
    before = place.waiting("a")
    assert client.post(route, json={"to_queue": "new", "seen": 0}).status_code == 409
    assert client.post(route, json={"to_queue": "new", "seen": 1}).status_code == 202
    after = place.waiting("a")
    assert (after.message.queue, after.attempts, place.letter(1).message.queue) == ("new", 2, "new")
    assert after.generation != before.generation


@pytest.mark.parametrize(("task", "fence"), [("pay", FenceState.CLAIMED), (f"{TRACKED}mail", FenceState.WAITING)])
def test_replay_that_could_run_twice_is_not_moved(console, place, task, fence):
    client = console.client(*EVERYTHING)
    route = f"/api/v1/dead-letters/{place.dead('a', task)}/replay"
    client.post(route)
    place.fence("a", fence, task)
    assert "already being replayed" in client.post(route, json={"to_queue": "new"}).text
    assert place.waiting("a", task).message.queue == "payments"


def test_progress_says_why_a_replay_waits(console, place):
    place.dead("a")
    place.dead("b")
    client = console.client(*EVERYTHING)
    client.post("/api/v1/dead-letters/bulk", json={"action": "replay", "expect": 2, "rate": 0.001, "stop_after": 1})
    advance(place)
    assert client.get("/api/v1/bulk/1").json()["retrying"] == 0
    place.run("UPDATE core.inbox SET attempts = 1, failures = (SELECT failures FROM core.dead_letters LIMIT 1)")
    assert "Sending waits, because 1 replayed job is retrying" in client.get("/dead-letters?act=1").text


@pytest.mark.parametrize("value", [["\ud800"], {"\udc00": ["\ud800"]}, "\ud800"], ids=["list", "key", "string"])
def test_every_page_renders_a_lone_surrogate(console, place, value):
    sent = message("a", account=value)
    sent = replace(sent, headers=sent.headers | {"kwargsrepr": "{'account': ['\ud800']}", "own": value})
    place.dead("a", message=sent)
    console.reader(*EVERYTHING).triage.update()
    client = console.client(*EVERYTHING)
    pages = ["/", "/causes/1", "/dead-letters", "/dead-letters/1", "/dead-letters/1?do=change", "/jobs?id=a", "/inbox"]
    routes = ["dead-letters", "dead-letters/1", "dead-letters/1?reveal=true", "dead-letters/1/form", "jobs/a", "inbox"]
    for act in ("reveal", "replay"):
        assert client.post("/dead-letters/1", data={"act": act}).status_code < 400
        for path in (*pages, *(f"/api/v1/{route}" for route in routes)):
            assert client.get(path).status_code == 200, path
    assert "\\ud800" in client.get("/dead-letters/1").text
