"""Pages and actions state only what is so, for jobs and dead letters in states that need no worker."""

import html
import re
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from playwright.sync_api import expect

from harness import Limit
from harness.failures.failure import Reason
from harness.ops.access.identity import Permission
from harness.ops.jobs import reading, remote
from harness.ops.jobs.unfinished import UnfinishedTask, UnfinishedTasks
from harness.ops.letters import bulk
from harness.ops.letters.causes import count_causes
from harness.schema.relay_error import PAUSED, WAITS_FOR, WAITS_ITS_TURN
from harness.store import message_search
from harness.store.pauses import What
from tests.ops.console.pages.conftest import listen
from tests.ops.console.scenes import API, report
from tests.rigs.dead_letters import SERVICE, message
from tests.rigs.waiting_jobs import HOUR, add, add_to_outbox, set_aside


class Tab:
    """A user's page in the browser."""

    def __init__(self, page, url):
        self.page, self.url = page, url

    def read(self, path=None):
        """Return the text of the page, after opening `path` if it is given."""
        if path is not None:
            self.page.goto(self.url + path)
        return " ".join(self.page.locator("main").inner_text().split())

    def fill(self, **fields):
        for name, value in fields.items():
            field = self.page.locator(f".confirm [name={name}]")
            (field.select_option if field.evaluate("each => each.matches('select')") else field.fill)(value)

    def press(self, button, **fields):
        """Fill in the open confirmation, press a button, and return the text of the page that follows."""
        self.fill(**fields)
        before = self.page.query_selector("main")
        self.page.locator(f"button[value={button}]").click()
        self.page.wait_for_function("main => !main.isConnected", arg=before)
        return self.read()

    def select(self, *job_ids):
        for job_id in job_ids:
            self.page.get_by_label(job_id, exact=True).check()

    def find(self, words):
        """Search, and return the IDs of the results."""
        self.page.get_by_label("Find a task").fill(words)
        with self.page.expect_navigation():
            self.page.keyboard.press("Enter")
        return sorted(self.page.locator("tbody a.id").all_text_contents())


@pytest.fixture
def open_tab(console, browser):
    """Provide a function that opens a tab with these permissions. Its pages do not update themselves."""

    def open_tab(*permissions, **who):
        page = browser.open("about:blank")
        page.add_init_script("window.setTimeout = () => {}")
        page.set_extra_http_headers({"Authorization": f"Bearer {console.token(*permissions, **who)}"})
        return Tab(page, url)

    with listen(console.app) as url:
        yield open_tab
        browser.forget()


@pytest.fixture
def tab(open_tab):
    return open_tab(*Permission)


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


# -- actions


def test_postponing_a_selection_moves_only_the_jobs_that_are_due_sooner(tab, client, place):
    add(place, "soon", delay=60)
    add(place, "late", delay=86_400)
    tab.read("/jobs?state=scheduled")
    tab.select("soon", "late")
    tab.press("ask-postpone")
    page = tab.press("postpone-chosen", reason="bank down")
    assert "1 job postponed. 1 job is already due later" in page
    assert place.run("SELECT job_id FROM core.inbox WHERE available_at > now() + interval '2 h'") == [("late",)]
    answer = client.post(f"{API}/inbox/postpone", json={"job_id": "late", "seconds": 60}).json()
    assert answer == {"job_ids": [], "warning": "It is already due later, and was left unchanged."}
    assert place.run("SELECT job_id FROM core.audit_log WHERE action = 'postponed'") == [("soon",)]


def test_expiry_is_no_obstacle_to_a_job_that_has_run(client, place):
    sent = message("j")
    add(place, "j", failure="transient", message=replace(sent, headers=sent.headers | {"expires": "2020-01-01T00:00Z"}))
    assert client.post(f"{API}/inbox/postpone", json={"job_id": "j", "seconds": 7200}).json() == {"job_ids": ["j"]}


def test_run_now_says_what_still_holds_a_job(tab, client, admin, place):
    add(place, "limited", change=set_aside(f"{WAITS_FOR}limit:bank"))
    tab.read("/jobs?id=limited")
    assert "still held by a lock or a limit" in tab.press("now")
    add(place, "paused")
    admin.pausing.pause(What.queue, "payments", "bank down")
    assert "The queue payments is paused by kim: bank down" in tab.read("/jobs?id=paused")
    page = tab.press("now")
    assert "still held by the pause of queue payments" in page
    assert ("Paused It has not taken effect" in page, "due now" in page) == (True, False)
    assert "pause of queue payments" in client.post(f"{API}/inbox/run-now", json={"job_id": "paused"}).json()["warning"]


def test_resuming_a_worker_names_the_paused_queue(tab, client, admin, place, monkeypatch):
    monkeypatch.setattr(remote, "send", lambda *args, **kwargs: {"w1": [False]})
    report(place, versions={"celery": "5.6"})
    tab.read("/workers")
    expect(tab.page.locator(".worker button")).to_have_text(["Drain"])
    report(place, versions={"celery": "5.6"}, is_drained=True)
    tab.read("/workers")
    expect(tab.page.locator(".worker button")).to_have_text(["Resume"])
    assert "consuming again" in tab.press("undrain")
    admin.pausing.pause(What.queue, "payments", "bank down")
    assert "No worker consumes a paused queue: payments" in tab.press("undrain")
    assert "payments" in client.post(f"{API}/workers/resume", json={"name": "w1"}).json()["warning"]


def test_task_without_a_record_has_a_page_after_its_termination(tab, place):
    entry = {"actor": "kim", "action": "terminated", "consumer": f"{SERVICE}/pay", "job_id": "j", "reason": "stuck"}
    with place.database.begin() as session:
        place.store.audit.write(session, service=SERVICE, tenant="acme", **entry)
    assert re.search("Terminated Its worker was told to end it .* Terminated by kim: stuck", tab.read("/jobs?id=j"))


def test_limit_key_with_stray_whitespace_is_refused_unless_a_job_has_it(console, tab, place):
    @console.harness.job(name="export", shared=False, limits=[Limit("orgs", key="{org}", concurrency=1)])
    def export(org: str) -> None: ...

    tab.read("/limits?do=override")
    for key in (" acme", "acme\N{NO-BREAK SPACE}", "acme "):
        assert "ends with whitespace" in tab.press("override", key=key, concurrency="2", reason="upgraded")
    add(place, "j", task="export", change=set_aside(f"{WAITS_FOR}limit:orgs:acme "))
    assert "Overridden." in tab.press("override")


def test_rejected_confirmation_keeps_its_input(console, tab, admin):
    first, *_ = fail(console, "a", "b", "c")

    def reject(button, **fields):
        tab.press(button, **fields)
        expect(tab.page.locator("#told")).to_have_attribute("role", "alert")
        assert {name: tab.page.locator(f".confirm [name={name}]").input_value() for name in fields} == fields

    tab.read("/causes/1?do=replay")
    admin.review.discard(first, "paid by hand")
    reject("replay", rate="1", stop="1", reason="bank is back")
    tab.read("/causes/1?do=mute")
    reject("mute", reason=" ", until="86400")
    tab.read("/causes/1?do=discard")
    reject("discard", number="9", reason="old")
    tab.read("/inbox?do=pause")
    reject("pause", kind="job", name="typo", reason="x", until="28800")


def test_rejected_action_keeps_its_selection(console, tab, place):
    fail(console, "a", "b")
    place.dead("doubt", reason=Reason.outcome_unknown)
    add(place, "j")
    tab.read("/dead-letters")
    tab.select("a", "doubt")
    assert "Nothing was done" in tab.press("replay-chosen")
    assert [tab.page.get_by_label(each, exact=True).is_checked() for each in ("a", "b", "doubt")] == [True, False, True]
    tab.press("ask-discard")
    assert re.search("Nothing was done.* Discard 2 dead letters", tab.press("discard-chosen", reason=" "))
    tab.read("/jobs?state=scheduled")
    tab.select("j")
    tab.press("ask-postpone")
    assert "Nothing was done" in tab.press("postpone-chosen", reason=" ", until="28800")
    expect(tab.page.get_by_label("Until")).to_have_value("28800")
    assert "1 job postponed" in tab.press("postpone-chosen", reason="bank down")


def fail_again(console, admin, letter, job_id):
    admin.review.replay(letter)
    console.place.run("DELETE FROM core.inbox")
    fail(console, job_id)


@pytest.mark.parametrize("buttons", [["replay-chosen"], ["ask-discard", "discard-chosen"]])
def test_selection_leaves_out_a_dead_letter_that_has_failed_again(console, tab, admin, place, buttons):
    letters = fail(console, "again", "replaying", "same")
    admin.review.replay(letters[1])
    tab.read("/dead-letters")
    tab.select("again", "replaying", "same")
    fail_again(console, admin, letters[0], "again")
    fail(console, "replaying")
    for button in buttons:
        page = tab.press(button, **{"reason": "tests"} if button == "discard-chosen" else {})
    assert "2 of 3 dead letters did not change. Dead letter 1 has been replayed" in page
    assert [place.letter(each).status == "pending_review" for each in letters] == [True, True, False]


def test_selection_moves_a_replay_that_waits_in_an_unread_queue(console, tab, place):
    fail(console, "lost", reason=Reason.unknown_task)
    for queue in ("mistyped", "right"):
        tab.read("/dead-letters")
        tab.select("lost")
        tab.page.get_by_label("To queue").fill(queue)
        tab.press("replay-chosen")
        assert place.waiting("lost").message.queue == queue


def test_discard_of_a_selection_asks_again_only_about_what_it_skipped(console, tab, admin, place):
    letters = fail(console, "again", "same")
    tab.read("/dead-letters")
    tab.select("again", "same")
    tab.press("ask-discard")
    fail_again(console, admin, letters[0], "again")
    assert "Discard 1 dead letter?" in tab.press("discard-chosen", reason="tests")
    tab.press("discard-chosen")
    assert [place.letter(each).status for each in letters] == ["discarded", "discarded"]


@pytest.mark.parametrize(
    ("path", "others", "button", "fields"),
    [
        ("/causes/1", "", "replay-one", {}),
        ("/causes/1", "bcdefghijk", "probe", {}),
        ("/causes/1?do=replay", "b", "replay", {}),
        ("/causes/1?do=discard", "", "discard", {"reason": "tests"}),
        ("/causes/1?do=discard", "b", "discard", {"reason": "tests", "number": "2"}),
    ],
)
def test_action_on_a_cause_is_refused_once_if_a_job_has_failed_again(
    console, tab, admin, place, path, others, button, fields
):
    first, *_ = fail(console, "a", *others)
    tab.read(path)
    fail_again(console, admin, first, "a")
    assert "Nothing was done. A dead letter has failed again" in tab.press(button, **fields)
    assert (place.letter(first).status, place.run("SELECT FROM core.bulk_acts")) == ("pending_review", [])
    assert "Nothing was done" not in tab.press(button)


@pytest.mark.parametrize("action", ["now", "postpone", "cancel"])
def test_action_leaves_out_a_waiting_job_that_has_failed_again(tab, place, action):
    def press(button):
        return tab.press(button, **{} if action == "now" else {"reason": "bank down"})

    def use_attempt():
        place.run("UPDATE core.inbox SET attempts = attempts + 1 WHERE job_id = 'again'")

    for job_id in ("again", "same"):
        add(place, job_id, delay=60, failure="transient")
    tab.read("/jobs?state=retrying")
    tab.select("again", "same")
    if action != "now":
        tab.press(f"ask-{action}")
    use_attempt()
    assert "1 had failed again since the list was shown" in press(f"{action}-chosen")
    tab.read(f"/jobs?id=again&do={action}")
    use_attempt()
    assert "Nothing was done. It has run again" in press(action)
    steered = "SELECT job_id FROM core.audit_log WHERE action IN ('run_now', 'postponed', 'cancelled') ORDER BY id"
    assert place.run(steered) == [("same",)]
    press(action)
    assert place.run(steered) == [("same",), ("again",)]


# -- search


def test_search_finds_an_argument_in_every_waiting_state(console, tab, open_tab, place, monkeypatch):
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
    assert "tasks that this app does not define, which are masked" in tab.read("/jobs?id=to=kim")

    @console.celery.task(name="mail.send", shared=False)
    def send(to): ...

    assert tab.find("account=400") == sorted(states)
    assert tab.find("400") == sorted([*states, "other-value"])
    assert tab.find("account=4000 points=400") == ["other-value"]
    assert (tab.find("北京"), tab.find("to=kim"), tab.find("mail-")) == (["text"], ["mail-1"], ["mail-1"])
    assert tab.find("dummy-secret") == []
    other = open_tab(Permission.view, Permission.view_payload, tenants={"globex"})
    assert "No record matches" in other.read("/jobs?id=400")


@pytest.mark.parametrize("words", ["account=400", "400"])
def test_bounded_search_says_what_it_left_out_and_offers_the_rest(tab, place, monkeypatch, words):
    monkeypatch.setattr(message_search, "WINDOW", 2)
    monkeypatch.setattr(reading, "ROW_LIMIT", 3)
    add(place, "oldest", message=message("oldest", account=400))
    for job_id in ("400", "b", "c"):
        add(place, job_id)
        add(place, job_id + "-of-another-service", service="accounts")
    assert "Not searched: the arguments of all but the 3 newest tasks in PostgreSQL" in tab.read(f"/jobs?id={words}")
    tab.page.get_by_role("link", name="Search the older waiting tasks too").click()
    expect(tab.page.get_by_role("link", name="oldest")).to_be_visible()
    assert "tasks in PostgreSQL" not in tab.read()
    monkeypatch.setattr(reading, "TIME_LIMIT", 0)
    assert "all but the 1 newest task in PostgreSQL" in tab.read("/jobs?id=account=400&do=search-all")


# -- pages


def test_system_agrees_with_workers(tab, place):
    report(place, versions={})
    report(place, "w2", age=120, versions={})
    assert all(tab.read(path).startswith("w2 is not responding") for path in ("/system", "/workers"))


def test_emptied_last_page_shows_the_previous_one(console, tab):
    fail(console, *(f"job-{number:03}" for number in range(102)))
    tab.read("/dead-letters?before=3")
    tab.page.get_by_label("All on this page").check()
    tab.press("ask-discard")
    page = tab.press("discard-chosen", reason="tests")
    assert [each in page for each in ("100 dead letters", "job-002", "job-051", "job-052")] == [True, True, True, False]


def test_list_of_closed_dead_letters_tells_an_edit_from_a_discard(console, tab, admin):
    edited, discarded = fail(console, "a", "b")
    admin.review.edit(edited, {"account": 8}, "wrong account")
    admin.review.discard(discarded, "replaced by job c: by hand")
    count(console)
    for path in ("/dead-letters?which=closed", "/causes/1"):
        tab.read(path)
        expect(tab.page.locator("tbody .settled")).to_have_text(["Discarded", "Replaced"])


def test_reopened_cause_shows_its_running_replay(console, tab):
    fail(console, "a", "b")
    tab.read("/causes/1?do=replay")
    tab.press("replay", rate="1")
    page = tab.read("/causes/1")
    assert [each in page for each in ("Replaying 2", " Stop ", "Replay all")] == [True, True, False]


def test_cause_that_recurs_is_failing_since_then(console, tab, admin, place):
    [letter] = fail(console, "old", tenant="acme")
    place.run("UPDATE core.cause_tenants SET first_at = now() - interval '30 days'")
    admin.review.discard(letter, "paid by hand")
    count(console)
    for job_id, tenant in (("new", "globex"), ("newer", "acme")):
        fail(console, job_id, tenant=tenant)
        assert re.search(r"Still failing since \d+ s ago", tab.read("/causes"))


def test_job_that_fails_twice_is_one_job(console, tab, admin, place):
    admin.review.replay(*fail(console, "j"))
    place.run("DELETE FROM core.inbox")
    fail(console, "j")
    assert "It has 1 open job, and at least 2 failures" in tab.read("/causes/1")


def test_muted_cause_says_who_muted_it_and_until_when(console, tab):
    fail(console, "j")
    tab.read("/causes/1?do=mute")
    assert re.search(r"Muted by ann until (\w+ )?\d\d:\d\d: known", tab.press("mute", reason="known"))


def test_audit_shows_a_bulk_discard_as_one_entry_and_filters_by_dead_letter_and_actor(console, tab, admin, place):
    admin.review.discard(*fail(console, "first"), "paid by hand")
    fail(console, *(f"job-{number}" for number in range(77)))
    tab.read("/causes/1?do=discard")
    tab.press("discard", number="77", reason="tests")
    assert "started a bulk discard of 77 dead letters" in tab.read("/audit")
    bulk.drive(place.database, place.store, SERVICE, place.events)

    def entries(query=""):
        tab.read(f"/audit?{query}")
        return [text.partition("\n")[0] for text in tab.page.locator("tbody th").all_inner_texts()]

    assert entries() == ["discarded 77 dead letters", "discarded dead letter 1"]
    assert entries("q=1") == entries("q=first") == ["discarded dead letter 1"]
    assert entries("who=kim") == ["discarded dead letter 1"]
    expect(tab.page.get_by_role("textbox", name="Actor")).to_have_value("kim")


def test_audit_shows_the_command_lines_actions_on_several_dead_letters_as_one_entry_each(console, tab, admin):
    letters = fail(console, *(f"job-{number}" for number in range(5)))
    admin.review.replay_many(letters[:3])
    admin.review.discard_many(letters[3:], "tests")
    tab.read("/audit")
    entries = [text.partition("\n")[0] for text in tab.page.locator("tbody th").all_inner_texts()]
    assert entries == ["discarded 2 dead letters", "replayed 3 dead letters"]


# -- permissions


def test_viewer_reads_no_job_id_in_generated_text(console, open_tab, admin, place):
    edited, replayed, _ = fail(console, "hidden-1", "hidden-2", "hidden-3")
    admin.review.edit(edited, {"account": 8}, "wrong account")
    admin.review.replay(replayed)
    fail(console, "hidden-4#abc", reason=Reason.conflict)
    add(place, "hidden-5")
    admin.steering.postpone(["hidden-5"], 7200, "later")
    admin.steering.cancel("hidden-5", "ordered twice")
    count(console)
    viewer = open_tab(Permission.view, Permission.platform, Permission.audit)
    paths = ["/", "/causes", "/dead-letters?which=closed", "/inbox", "/jobs?state=queued", "/audit", "/causes/1"]
    paths += [f"{API}/{name}" for name in ("dead-letters", "causes", "inbox", "audit")]
    paths += [f"{root}/dead-letters/{letter}" for root in ("", API) for letter in range(1, 6)]
    for path in paths:
        answer = viewer.page.goto(viewer.url + path)
        assert (answer.status, re.findall("hidden-.", html.unescape(answer.text()))) == (200, []), path
    assert "replaced by a new job: wrong account" in viewer.page.goto(f"{viewer.url}{API}/dead-letters/{edited}").text()
    assert "hidden-1~1" in console.client(*Permission).get(f"{API}/dead-letters/{edited}").text


def test_bulk_action_returns_job_ids_only_to_a_user_who_may_read_them(console, client, place):
    add(place, "hidden-1")
    blind = console.client(*set(Permission) - {Permission.view_payload})
    answers = [each.post(f"{API}/inbox/bulk", json={"action": "run-now", "expect": 1}) for each in (blind, client)]
    assert [answer.json()["job_ids"] for answer in answers] == [[None], ["hidden-1"]]


def test_probe_is_advised_only_to_a_user_who_may_start_it(console, tab, open_tab):
    fail(console, *"abcdefghijk")
    other = open_tab(*set(Permission) - {Permission.bulk})
    assert ["as a probe" in each.read(path) for each in (tab, other) for path in ("/", "/causes/1")] == [
        *(True, True),
        *(False, False),
    ]


def test_auditor_without_payloads_reads_bulk_actions_and_unmutes(console, open_tab, admin, client, place):
    letters = fail(console, *"abcde")
    admin.review.replay_many(letters[:3])
    discard = {"action": "discard", "expect": 2, "note": "tests", "rate": None}
    assert client.post(f"{API}/dead-letters/bulk", json=discard).status_code == 202
    bulk.drive(place.database, place.store, SERVICE, place.events)
    for action in ("mute", "unmute"):
        assert client.post("/causes/1", data={"act": action, "reason": "known"}).status_code == 303
    auditor = open_tab(Permission.audit, Permission.platform)
    auditor.read("/audit")
    entries = [text.partition("\n")[0] for text in auditor.page.locator("tbody th").all_inner_texts()]
    assert entries == ["unmuted an item", "muted an item", "discarded 2 dead letters", "replayed 3 dead letters"]


def test_auditor_starts_at_the_audit_log(open_tab):
    auditor = open_tab(Permission.audit, Permission.platform)
    assert auditor.read("/").startswith("Audit log")
    expect(auditor.page.get_by_role("navigation").get_by_role("link")).to_have_text(["Audit"])


@pytest.mark.parametrize(
    ("permission", "heading"),
    [(Permission.view, "No problems"), (Permission.audit, "Audit log"), (Permission.replay, "Sign in")],
)
def test_refusal_links_to_a_page_that_its_user_may_open(open_tab, permission, heading):
    user = open_tab(permission)
    assert user.read("/trends").startswith("Not allowed")
    user.page.get_by_role("link").click()
    expect(user.page.locator("h1")).to_contain_text(heading)


def test_page_of_a_task_that_only_an_outdated_sample_shows_keeps_looking(open_tab, monkeypatch):
    taken = UnfinishedTask("just-taken", "mail", "queued", datetime.now(UTC), queue="payments")
    monkeypatch.setattr(UnfinishedTasks, "list_all", lambda *_: [taken])
    tab = open_tab(*Permission)
    assert "belongs to a group" not in tab.read("/jobs?id=just-taken")
    expect(tab.page.locator("body")).to_contain_text("Live")
