"""A live page equals a reload, keeps what its user is doing, and says when it cannot be updated."""

import re
from contextlib import closing
from functools import partial

import httpx2
import pytest
from playwright.sync_api import expect

from harness import Limit
from harness.features.limits.values import Allowance
from harness.ops.access.identity import Identity, Permission
from harness.ops.access.queries import Tokens
from harness.ops.admin import Admin
from harness.ops.console.pages import PAGES
from harness.ops.letters.causes import count_causes
from harness.schema.relay_error import PAUSED
from harness.store.ordering import Position
from harness.store.pauses import What
from tests.ops.console.pages.conftest import serve
from tests.ops.console.pages.night import make_app
from tests.ops.console.scenes import Scene, report
from tests.rigs.dead_letters import SERVICE
from tests.rigs.nginx import LOGIN, Nginx
from tests.rigs.waiting_jobs import HOUR, add, add_to_outbox, set_aside

#: Returns the merged page and a reload, without the tokens and times that differ in any two renderings.
COMPARE = r"""async () => {
    await refresh();
    const { page } = await load(location.href, "visit");
    updateSelection(page);
    const describe = (node) => node.nodeType !== Node.ELEMENT_NODE ? node.nodeValue
        : node.matches("time, [name=once], svg, .axis") ? node.nodeName
        : `<${node.nodeName} ${node.getAttributeNames().sort().map((name) => `${name}=${node.getAttribute(name)}`)}>`
            + [...node.childNodes].map(describe).join("") + "\n";
    return [document, page].map((each) => (each.title + describe($("#main", each)) + describe($(".top nav", each)))
        .replace(/\d+(\.\d+)? (s|ms|min|h|d)\b( \d+ (s|min|h)\b)?/g, "a while"));
}"""


@pytest.fixture
def console(place):
    harness = make_app(place.url)
    harness.app.conf.harness_console_proxies = ["127.0.0.1"]
    harness.app.conf.harness_console_groups = {"ops": {"permissions": [*Permission], "tenants": None}}

    @harness.job(name="pay", shared=False, limits=[Limit("bank", key="{account}", concurrency=1)])
    def pay(account: int) -> None: ...

    with closing(harness), serve(harness) as served:
        yield served


@pytest.fixture
def page(console, browser):
    """A signed-in page that is updated only when the test calls `refresh()`."""
    opened = browser.open(console.link(), height=1400)
    opened.context.add_init_script("window.setTimeout = () => {}")
    opened.context.add_init_script("Date.now = () => performance.timeOrigin")  # a pointer at rest keeps aiming
    yield opened
    browser.forget()


def refresh(console, page):
    console.app.state.access.cache.clear()
    page.evaluate("refresh()")


def test_every_live_page_equals_a_reload_after_each_kind_of_change(console, place, page, browser):
    admin, scene = Admin(console.harness, Identity.superuser("Kim")), Scene(place, console.harness)
    letter = place.dead("first", tenant="acme")
    add(place, "j")
    report(place, versions={})
    count_causes(place.database, place.store, SERVICE)
    paths = [path.replace("{number:int}", "1") for path in PAGES if path not in ("/runs", "/shortcuts")]
    paths += ["/jobs?id=j", "/jobs?state=scheduled", "/jobs?state=held"]
    tabs = {path: page.context.new_page() for path in paths}
    for path, tab in tabs.items():
        tab.goto(console.url + path)
    changes = {
        "replays, new workers, overrides": lambda: (
            admin.review.replay(letter),
            report(place, "w2", versions={}),
            admin.limits.override("bank", "7", Allowance(2), "upgraded"),
        ),
        "failures, pauses, silent workers": lambda: (
            place.run("DELETE FROM core.inbox WHERE job_id = 'first'"),
            place.dead("first", tenant="acme"),
            place.dead("other", "ship", tenant="globex"),
            admin.steering.run_now(["j"]),
            admin.pausing.pause(What.job, "pay", "bank down"),
            place.run(f"UPDATE core.inbox SET {set_aside(PAUSED)}"),
            report(place, "w2", age=120, versions={}),
        ),
        "starts, discards": lambda: (
            admin.pausing.resume(What.job, "pay"),
            scene.sql(f"UPDATE core.inbox SET relay_error = NULL, dispatches = 1, leased_until = {HOUR}").hold(),
            admin.review.discard(letter, "paid by hand"),
        ),
        "successes, stopped workers": lambda: (
            scene.sql("DELETE FROM core.inbox").sql("DELETE FROM core.holders").done(),
            place.run("DELETE FROM core.workers WHERE run = 'w2'"),
        ),
    }
    seen = {path: set() for path in paths}
    for name, change in changes.items():
        report(place, versions={})  # or this worker turns unhealthy between two renderings
        change()
        count_causes(place.database, place.store, SERVICE)
        console.app.state.access.cache.clear()
        for path, tab in tabs.items():
            live, reloaded = tab.evaluate(COMPARE)
            assert live == reloaded, (name, path)
            seen[path].add(live)
    assert {path for path in paths if len(seen[path]) == 1} <= {"/trends", "/schedule"}
    browser.assert_quiet()


def test_update_keeps_the_input_and_what_is_open(console, place, page):
    letter = place.dead("first")
    page.goto(f"{console.url}/dead-letters/{letter}")
    page.get_by_text("Full traceback").click()
    page.get_by_role("link", name="Discard…").click()
    page.get_by_label("Reason").fill("Paid by")
    Admin(console.harness, Identity.superuser("Kim")).review.replay(letter)
    place.run("DELETE FROM core.inbox")
    place.dead("first")
    refresh(console, page)
    expect(page.locator(".lead")).to_contain_text("Failed again")
    expect(page.get_by_label("Full traceback")).to_be_visible()
    page.keyboard.type(" hand")
    expect(page.get_by_label("Reason")).to_have_value("Paid by hand")
    page.get_by_role("button", name="Discard").click()  # its user has not seen the second failure
    expect(page.locator("#told")).to_contain_text("Kim replayed this dead letter")
    refresh(console, page)
    expect(page.locator("#told")).to_be_visible()
    expect(page.get_by_label("Reason")).to_have_value("Paid by hand")
    assert place.letter(letter).status == "pending_review"


def test_list_that_the_server_opens_or_closes_follows_it_unless_its_user_has_chosen(console, place, page):
    def block(key):
        letter = place.dead(f"first-{key}", ordering_key=key, sequence=1)
        with place.database.begin() as session:
            place.store.order.keep_position(session, letter, Position(SERVICE, key, 1), blocks=True)
        add(place, f"second-{key}", ordering_key=key, sequence=2)
        return letter

    def list_open():
        page.mouse.move(0, 0)
        refresh(console, page)
        return page.locator("details[open] a").all_text_contents()

    discard = partial(Admin(console.harness, Identity.superuser("Kim")).review.discard, reason="paid by hand")
    first = block("a")
    page.goto(f"{console.url}/inbox")
    assert list_open() == ["second-a"]
    second, _ = block("b"), block("c")
    assert list_open() == []
    page.locator("summary").nth(1).click()
    discard(first)
    assert list_open() == ["second-b"]
    discard(second)
    assert list_open() == ["second-c"]
    page.locator("summary").click()
    assert list_open() == []


def test_rows_do_not_move_under_the_pointer_or_a_selection(console, place, page):
    place.dead("first")
    page.goto(f"{console.url}/dead-letters")
    rows = page.locator("tbody th a")
    rows.first.hover()
    place.dead("second")
    refresh(console, page)
    expect(page.locator("#fresh")).to_have_text("Paused while you point at it")
    expect(rows).to_have_text(["first"])
    page.get_by_label("first").check()
    page.mouse.move(0, 0)
    refresh(console, page)
    expect(page.locator("#fresh")).to_have_text("Paused while rows are selected")
    page.get_by_label("first").uncheck()
    page.mouse.move(0, 0)
    refresh(console, page)
    expect(rows).to_have_text(["second", "first"])


def test_update_does_not_confirm_a_selected_row_that_has_failed_again(console, place, page):
    letter = place.dead("first")
    page.goto(f"{console.url}/dead-letters")
    page.get_by_label("first").check()
    Admin(console.harness, Identity.superuser("Kim")).review.replay(letter)
    place.run("DELETE FROM core.inbox")
    place.dead("first")
    refresh(console, page)
    page.get_by_role("button", name="Replay 1").click()
    expect(page.locator("#told")).to_contain_text("Nothing was done")
    assert place.letter(letter).status == "pending_review"


def test_button_under_the_pointer_keeps_its_subject(console, page):
    pausing = Admin(console.harness, Identity.superuser("Kim")).pausing
    pausing.pause(What.tenant, "acme", "unpaid")
    page.goto(f"{console.url}/inbox")
    page.get_by_role("button", name="Resume").hover()
    pausing.resume(What.tenant, "acme")
    pausing.pause(What.tenant, "globex", "fraud")
    refresh(console, page)
    page.get_by_role("button", name="Resume").click()
    expect(page.locator("#told")).to_contain_text("Nothing was done")
    assert [pause.name for pause in pausing.find()] == ["globex"]


def test_page_of_a_task_that_has_no_record_for_a_moment_stays_live(console, place, page):
    add_to_outbox(place, "mail-1")
    page.goto(f"{console.url}/jobs?id=mail-1")
    place.run("DELETE FROM core.inbox")
    refresh(console, page)
    expect(page.locator("h1")).to_have_text("No record matches")
    report(place, versions={}, running=[{"job_id": "mail-1", "task": "mail", "tenant": None, "started": 1.8e9}])
    refresh(console, page)
    expect(page.locator("h1")).to_contain_text("Running")


def test_updates_audit_only_new_reads(console, place, page):
    first = place.dead("first")
    page.goto(f"{console.url}/dead-letters")
    refresh(console, page)
    second = place.dead("second")
    refresh(console, page)
    refresh(console, page)
    reads = place.run("SELECT details -> 'dead_letter_ids' FROM core.audit_log WHERE action = 'viewed' ORDER BY id")
    assert reads == [([first],), ([second],)]


def test_revoked_token_gets_no_update_and_its_form_survives_a_new_sign_in(console, place, page):
    def sign_in(tab, name):
        with place.database.begin() as session:
            rights = {"permissions": [*Permission], "tenants": None, "clearance": 3}
            secret = place.store.get(Tokens).create(session, SERVICE, name, **rights)
        tab.get_by_label("Token").fill(secret)
        tab.get_by_role("button", name="Sign in").click()
        expect(tab.get_by_text(f"Signed in as {name}")).to_be_visible()

    letter = place.dead("first")
    page.goto(f"{console.url}/sign-in")
    sign_in(page, "kim")
    page.goto(f"{console.url}/dead-letters/{letter}?do=discard")
    page.get_by_label("Reason").fill("Paid by hand")
    with place.database.begin() as session:
        place.store.get(Tokens).revoke(session, SERVICE, place.store.get(Tokens).all(session, SERVICE)[0].id)
    place.run("UPDATE core.dead_letters SET error_message = 'a new secret'")
    refresh(console, page)
    expect(page.get_by_role("alert")).to_contain_text("Your session has ended. This page is no longer updated.")
    expect(page.locator("#fresh")).to_contain_text("Not live since")
    page.get_by_role("button", name="Discard").click()
    expect(page.get_by_role("alert")).to_contain_text("Your input is kept")
    assert "a new secret" not in page.content()
    with page.expect_popup() as opened:
        page.get_by_role("link", name="Sign in").click()
    sign_in(opened.value, "lee")
    page.get_by_role("button", name="Discard").click()
    expect(page.locator(".lead")).to_contain_text(re.compile("By lee .*: Paid by hand"))


@pytest.mark.nginx
def test_form_survives_a_proxys_sign_in_and_its_502_and_acts_once(console, place, browser, tmp_path):
    letter = place.dead("first")
    with Nginx(tmp_path / "nginx", console.url) as proxy:
        assert httpx2.get(proxy.url, headers={"X-Forwarded-User": "Lee"}).status_code == 401
        page = browser.open(f"{proxy.url}/dead-letters/{letter}?do=discard", login=LOGIN)
        page.set_extra_http_headers({"X-Forwarded-User": "Lee"})  # which the proxy overwrites
        page.get_by_label("Reason").fill("Paid by hand")
        for mode, text in (("signed-out", "instead of the console"), ("losing", "answered 502")):
            proxy.set_mode(mode)
            page.get_by_role("button", name="Discard").click()
            expect(page.get_by_role("alert")).to_contain_text(re.compile(f"{text}.* Your input is kept"))
            expect(page.get_by_role("link", name="Sign in")).to_be_visible(visible=mode == "signed-out")
            expect(page.get_by_label("Reason")).to_have_value("Paid by hand")
        assert place.letter(letter).status == "discarded"
        proxy.set_mode("working")
        page.get_by_role("button", name="Discard").click()
        expect(page.locator("#told")).to_contain_text("Discarded.")
        expect(page.get_by_role("alert")).to_have_count(0)
        browser.forget()
    assert place.audit(letter).count(("discarded", "kim", "Paid by hand")) == 1
