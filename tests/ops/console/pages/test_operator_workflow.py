"""An incident in a real browser: find the cause, probe, replay the rest and close the remainder."""

from __future__ import annotations

import re

from playwright.sync_api import Page, expect

from tests.ops.console.pages.conftest import Console
from tests.rigs.browser import Browser


def act(page: Page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).click()


def ask(page: Page, name: str) -> None:
    """Press a button and wait for its confirmation to open and take focus."""
    page.get_by_role("link", name=name, exact=True).click()
    expect(page.locator(".confirm")).to_be_visible()
    expect(page.locator(".confirm [autofocus]")).to_be_focused()


def test_incident_workflow(console: Console, browser: Browser) -> None:
    night = console.night
    page = browser.open(console.link(), width=1280, height=1400)
    heading, lead, notice = page.locator("h1"), page.locator(".lead").first, page.locator("#told")

    # Triage from the overview.
    expect(heading).to_have_text("4 problems need attention")
    expect(page.locator("#fresh")).to_contain_text("Live")
    browser.shot(page, "console-overview")
    page.get_by_role("link", name="billing.credit_points: LedgerTimeout: no answer from ledger-api in 10 s").click()
    expect(heading).to_have_text("LedgerTimeout: no answer from ledger-api in 10 s")
    expect(lead).to_contain_text("Still failing")
    expect(page.get_by_text("Start with 10 as a probe.")).to_be_visible()
    browser.shot(page, "console-cause")

    # The ledger has recovered. The probe's result appears without a reload.
    act(page, "Replay 10 as a probe")
    expect(notice).to_contain_text("Replaying 10: 0 succeeded, 10 to go")
    assert night.work() == 10
    expect(notice).to_contain_text("Replayed 10: 10 succeeded.")
    expect(page.locator(".answers")).to_contain_text("Another 10 have been resolved.")
    expect(page.get_by_role("button", name="Stop")).to_be_hidden()
    night.hour_later()
    expect(lead).to_contain_text("Probe worked")

    # Replay the rest. Esc closes the confirmation and restores focus.
    ask(page, "Replay the other 140…")
    page.keyboard.press("Escape")
    expect(page.locator(".confirm")).to_have_count(0)
    expect(page.get_by_role("link", name="Replay the other 140…")).to_be_focused()
    ask(page, "Replay the other 140…")
    page.get_by_label("Note for the audit log").fill("Ledger is back, INC-812")
    page.get_by_label("Rate").select_option("Unlimited")
    page.set_viewport_size({"width": 1280, "height": 400})
    act(page, "Replay 140")
    expect(notice).to_contain_text("Replaying 140")
    expect(notice).to_be_in_viewport(ratio=0.9)
    page.set_viewport_size({"width": 1280, "height": 1400})
    while night.work():
        pass
    expect(notice).to_contain_text("Replayed 140: 140 succeeded.")
    expect(page.get_by_role("button", name="Stop")).to_be_hidden()
    expect(lead).to_contain_text("None of its dead letters is open")
    expect(page.locator("#acts .button")).to_have_count(0)
    expect(page.get_by_text("Replay the other")).to_have_count(0)

    # An external call with an unknown outcome, which the provider confirms.
    page.goto(f"{console.url}/dead-letters/{night.letters['order'][0]}")
    expect(lead).to_contain_text("In doubt")
    browser.shot(page, "console-in-doubt")
    ask(page, "It took effect…")
    page.get_by_label("Evidence").fill("Charged, ch_3Nq8 at the provider (Ann)")
    act(page, "Discard")
    expect(lead).to_contain_text("By Ann")

    # Edit and replay. Invalid arguments are rejected before anything is written.
    page.goto(f"{console.url}/dead-letters/{night.letters['export'][0]}")
    ask(page, "Edit and replay…")
    expect(page.get_by_label("month")).to_have_value("2026-11")
    page.get_by_label("copies").fill("many")
    page.get_by_label("Reason").fill("The month was wrong")
    act(page, "Review changes")
    expect(notice).to_contain_text("Invalid arguments. copies")
    expect(page.get_by_label("Reason")).to_have_value("The month was wrong")
    page.get_by_label("copies").fill("2")
    page.get_by_label("month").fill("2026-12")
    act(page, "Review changes")
    act(page, "Replay as a new job")
    expect(notice).to_contain_text("A new job with these arguments was sent")
    assert [trouble[:3] for trouble in browser.page_errors] == ["409"]
    browser.page_errors.clear()

    # A blocked key resumes when its dead letter's replay succeeds.
    page.get_by_role("link", name="Inbox").click()
    expect(heading).to_have_text("1 blocked ordering key")
    browser.shot(page, "console-inbox")
    page.get_by_role("link", name=re.compile("120.00 does not match invoice")).click()
    expect(lead).to_contain_text("Blocked. 18 jobs of account-4711 have been waiting behind it")
    browser.shot(page, "console-dead-letter")
    act(page, "Replay")
    expect(notice).to_contain_text("Replayed. This page shows the result")
    assert night.work() == 1
    expect(lead).to_contain_text("Succeeded")
    page.get_by_role("link", name="Inbox").click()
    expect(heading).to_have_text("Retries and scheduled")

    # Select two retries.
    page.get_by_role("link", name="Tasks", exact=True).click()
    page.get_by_role("link", name="Retrying").click()
    expect(heading).to_have_text("Retrying jobs")
    for row in range(2):
        page.locator("td input").nth(row).check()
    expect(page.get_by_role("button", name="Run 2 now")).to_be_enabled()
    page.get_by_role("button", name="Postpone 2…").click()
    expect(page.get_by_role("heading", name="Postpone 2 jobs?")).to_be_visible()
    page.goto(f"{console.url}/inbox")

    # Search by job ID.
    page.keyboard.press("/")
    page.keyboard.type("credit-order-88201")
    page.keyboard.press("Enter")
    expect(heading).to_contain_text("Waiting for its next attempt")

    page.get_by_role("link", name="Audit").click()
    for expected_text in ("Charged, ch_3Nq8 at the provider (Ann)", "Ledger is back, INC-812"):
        expect(page.get_by_role("cell", name=expected_text).first).to_be_visible()
    browser.assert_quiet()


def test_postpone_run_now_cancel_and_pause(console: Console, browser: Browser) -> None:
    page = browser.open(console.link(), width=1280, height=900)
    heading, notice = page.locator("h1"), page.locator("#told")
    page.goto(f"{console.url}/jobs?id=reminder-7")
    ask(page, "Postpone…")
    page.get_by_label("Until").select_option("In 8 hours")
    page.get_by_label("Reason").fill("The mail provider is slow")
    act(page, "Postpone")
    expect(heading).to_contain_text(re.compile("in (8 h|7 h 5)"))
    act(page, "Run now")
    expect(heading).to_contain_text("due now")
    ask(page, "Cancel…")
    page.get_by_label("Reason").fill("Ordered twice")
    act(page, "Cancel the job")
    expect(heading).to_have_text("Dead-lettered")

    page.get_by_role("link", name="Inbox").click()
    page.get_by_role("link", name="Add a pause…").click()
    page.get_by_label("Target").select_option("Job")
    page.get_by_label("Name").fill("billing.nothing")
    page.get_by_label("Reason").fill("Ledger is down, INC-812")
    act(page, "Pause")
    expect(notice).to_contain_text("The app has no job")
    expect(page.get_by_label("Reason")).to_have_value("Ledger is down, INC-812")
    page.get_by_label("Name").fill("billing.credit_points")
    act(page, "Pause")
    expect(page.get_by_text("Paused by Ann: Ledger is down, INC-812")).to_be_visible()
    act(page, "Resume")
    expect(page.get_by_text("Nothing is paused.")).to_be_visible()
    assert [trouble[:3] for trouble in browser.page_errors] == ["409"]
    browser.page_errors.clear()


def test_second_replay_names_first_operator(console: Console, browser: Browser) -> None:
    [letter] = console.night.letters["import"]
    ann, kim = (browser.open(console.link(name)) for name in ("Ann", "Kim"))
    for page in (ann, kim):
        page.add_init_script("window.setTimeout = () => {}")  # an update would take Ann's button away
        page.goto(f"{console.url}/dead-letters/{letter}")
    act(kim, "Replay")
    expect(kim.locator("#told")).to_contain_text("Replayed.")
    act(ann, "Replay")
    expect(ann.locator("#told")).to_contain_text(
        re.compile(r"Kim replayed this dead letter \d+ s before you. It runs once")
    )
    assert console.night.place.letter(letter).replays == 1
    assert [trouble[:3] for trouble in browser.page_errors] == ["409"]
    browser.page_errors.clear()
