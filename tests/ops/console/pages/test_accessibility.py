"""Accessibility of every page: light, dark, phone, screen readers and no JavaScript."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from playwright.sync_api import expect

from harness import Limit
from harness.db.dbapi.direct import DirectSql
from harness.ops.access.identity import Identity
from harness.ops.admin import Admin
from harness.ops.jobs import running
from harness.ops.jobs.limits import build_allowance
from harness.ops.jobs.remote import ActiveRun
from harness.outcomes.status import Frame
from harness.schema.relay_error import WAITS_FOR
from harness.store.leases.holders import Holder
from tests.features.history.sample import CHECKOUT, checkout, record
from tests.ops.console.pages.accessibility import PHONE, WIDE, colours, violations
from tests.ops.console.pages.conftest import Console
from tests.rigs.browser import Browser
from tests.rigs.dead_letters import SERVICE
from tests.rigs.waiting_jobs import add, add_to_outbox, set_aside

#: The text of a row that each of these pages must show.
ROWS = {"held": "build-1", "stuck": "mail-1", "scheduled": "reminder-0", "limits": "Their plan was upgraded"}


def add_held_and_stuck_jobs(console: Console) -> None:
    """Add a job that waits for an overridden limit, and a message that the broker rejects."""

    @console.harness.job(name="build", shared=False, limits=[Limit("builds", key="{org}", concurrency=1)])
    def build(org: str) -> None: ...

    admin = Admin(console.harness, Identity.superuser("Kim"))
    admin.limits.override("builds", "acme", build_allowance(2, None, None), ROWS["limits"])
    add(console.night.place, ROWS["held"], task="build", change=set_aside(f"{WAITS_FOR}limit:builds:acme"))
    add_to_outbox(console.night.place, ROWS["stuck"])


def pages_of(console: Console) -> dict[str, str]:
    """Return the page URLs by name, with a confirmation open if there is one."""
    letters, place = console.night.letters, console.night.place
    cause = place.one("SELECT id FROM core.causes WHERE task = 'billing.credit_points'")
    return {
        "overview": "/",
        "causes": "/causes",
        "one by one": "/dead-letters",
        "all that match": "/dead-letters?reason=exhausted&do=replay-all",
        "nothing found": "/causes?q=legder",
        "cause": f"/causes/{cause}?do=discard",
        "dead letter": f"/dead-letters/{letters['payment'][0]}?do=discard",
        "in doubt": f"/dead-letters/{letters['order'][0]}?do=absent",
        "long error": f"/dead-letters/{letters['import'][0]}",
        "job": "/jobs?id=credit-order-88201&do=cancel",
        "search": "/jobs?id=credit-order-8820",
        "edit": f"/dead-letters/{letters['export'][0]}?do=change",
        "no job": "/jobs?id=nobody",
        "running": "/jobs",
        "retrying": "/jobs?state=retrying",
        "held": "/jobs?state=held",
        "stuck": "/jobs?state=stuck",
        "scheduled": "/jobs?state=scheduled",
        "limits": "/limits?do=override",
        "by task": "/jobs?state=tasks",
        "runs": "/runs",
        "run": f"/runs?id={CHECKOUT}",
        "trends": "/trends?period=week",
        "a task's trend": "/trends?task=billing.export_ledger",
        "a queue's trend": "/trends?queue=billing&period=day",
        "inbox": "/inbox",
        "workers": "/workers",
        "schedule": "/schedule",
        "system": "/system",
        "audit": "/audit",
        "shortcuts": "/shortcuts",
    }


def test_axe_reports_no_violations(
    console: Console, browser: Browser, record_property: Callable[[str, object], None]
) -> None:
    """Covers light, dark and phone layouts, with confirmations open."""
    add_held_and_stuck_jobs(console)
    record(console.night.place.database, checkout())
    page = browser.open(console.link(), width=WIDE, height=900)
    page.emulate_media(reduced_motion="reduce")
    expect(page.get_by_text("Signed in as Ann")).to_be_visible()
    said: list[str] = []
    page.on("console", lambda message: said.append(message.text) if message.type in ("error", "warning") else None)
    found, titles = {}, set()
    for name, path in pages_of(console).items():
        # Update the page in place, as a button does. A new document would recompile axe and take twice as long.
        page.evaluate("(url) => visit(url)", path)
        expect(page.locator("h1")).to_have_count(1)
        if name in ROWS:
            expect(page.locator("tbody")).to_contain_text(ROWS[name])
        titles.add(page.title())
        found[name] = violations(page)
        page.emulate_media(color_scheme="dark")
        found[f"{name}, dark"] = colours(page)
        page.emulate_media(color_scheme="light")
        page.set_viewport_size({"width": PHONE, "height": 780})
        found[f"{name}, phone"] = violations(page, alike=False)
        if page.evaluate("document.documentElement.scrollWidth") > PHONE:
            found[f"{name}, phone"].append("it scrolls sideways")
        page.set_viewport_size({"width": WIDE, "height": 900})
    assert len(titles) == len(pages_of(console)), "each page was seen"
    page.get_by_role("button", name="Sign out").click()
    expect(page.locator("h1")).to_have_text("Sign in")
    found["sign in"] = violations(page)
    record_property("axe", sum(len(what) for what in found.values()))  # The console-e2e campaign prints it
    assert {name: what for name, what in found.items() if what} == {}
    assert [each for each in said if "404" not in each] == []
    browser.page_errors = [trouble for trouble in browser.page_errors if "id=nobody" not in trouble]
    browser.assert_quiet()


def test_pages_of_a_hung_job_fit_every_layout(console: Console, browser: Browser, monkeypatch: Any) -> None:
    @console.harness.job(name="export", shared=False, limits=[Limit("exports", key="{org}", concurrency=1)])
    def export(org: str) -> None: ...

    place, slot = console.night.place, "limit:exports:acme"
    frames = [Frame("/srv/shop/.venv/lib/python3.12/site-packages/urllib3/connectionpool.py", 793, "urlopen")] * 3
    run = ActiveRun("celery@worker-1", "export", f"{SERVICE}/export", "prefork", True, frames)
    monkeypatch.setattr(running, "find_active", lambda *args, **kwargs: [run])
    with place.database.begin() as session:
        holder = Holder(1, SERVICE, run.consumer, "export-7", run.task, None, run.worker, 3600)
        place.store.holders.add(DirectSql.of(session), holder, slot)
    add(place, "export-8", task="export", change=set_aside(f"{WAITS_FOR}{slot}"))
    page = browser.open(console.link(), width=WIDE, height=700)
    page.emulate_media(reduced_motion="reduce")
    steps = [("limits", "Limits"), ("running", "export-7"), ("stack", "Show the stack"), ("terminate", "Terminate…")]
    expected = ["Held by export-7", "It is running on celery@worker-1", "in urlopen", "becomes a dead letter"]
    for (name, link), text in zip(steps, expected, strict=True):
        page.get_by_role("link", name=link, exact=True).click()
        expect(page.locator("main")).to_contain_text(text)
        for layout, scheme, width in (("dark", "dark", WIDE), ("phone", "light", PHONE), ("light", "light", WIDE)):
            page.emulate_media(color_scheme=scheme)
            page.set_viewport_size({"width": width, "height": 700})
            browser.shot(page, f"{name}-{layout}")
            assert violations(page) == [], (name, layout)
            assert page.evaluate("document.documentElement.scrollWidth") <= width, (name, layout)
    page.goto(f"{console.url}/jobs?id=export-8")
    expect(page.locator("aside")).to_contain_text("Held byexport-7")
    browser.shot(page, "held-light")
    place.run("DELETE FROM core.holders")
    browser.assert_quiet()


def test_pages_work_without_javascript(console: Console, browser: Browser) -> None:
    """Browse, filter, confirm and discard using only links and forms."""
    context = browser._chromium.new_context(java_script_enabled=False)
    try:
        page = context.new_page()
        page.goto(console.link())
        page.get_by_role("link", name="Dead letters").click()
        page.get_by_label("Job", exact=True).select_option("billing.export_ledger")
        page.get_by_role("button", name="Show").click()
        expect(page.locator("h1")).to_have_text("1 dead letter, 1 cause")
        page.get_by_role("link", name="the hard time limit").click()
        page.get_by_role("link", name="Discard…").click()
        page.locator(".confirm").get_by_label("Reason").fill("Exported by hand (Kim)")
        page.get_by_role("button", name="Discard 1").click()
        expect(page.locator("#told")).to_contain_text("discarded")
    finally:
        context.close()


def press(page, key: str) -> None:
    """Press a key once the page has loaded. Its content is visible before its deferred script listens for keys."""
    page.wait_for_load_state()
    page.keyboard.press(key)


def test_shortcuts_only_navigate(console: Console, browser: Browser) -> None:
    page = browser.open(console.link(), width=WIDE, height=900)
    press(page, "g")
    press(page, "d")
    expect(page.locator("h1")).to_contain_text("causes")
    for key in ("j", "j", "k"):
        press(page, key)
    first = page.locator("tbody th a").first
    expect(first).to_be_focused()
    press(page, "Enter")
    expect(page.locator(".crumb")).to_be_visible()
    before = console.night.place.one("SELECT count(*) FROM core.audit_log WHERE action <> 'viewed'")
    press(page, "r")
    expect(page.locator("[data-act]:focus")).to_be_visible()
    press(page, "d")
    expect(page.locator('[data-act="discard"]')).to_be_focused()
    press(page, "?")
    expect(page.locator("h1")).to_have_text("Shortcuts")
    page.get_by_role("button", name="Turn shortcuts off").click()
    expect(page.locator("h1")).to_contain_text("need attention")
    press(page, "?")
    expect(page.locator("h1")).to_contain_text("need attention")
    assert console.night.place.one("SELECT count(*) FROM core.audit_log WHERE action <> 'viewed'") == before
    browser.assert_quiet()


def test_theme_switch(console: Console, browser: Browser) -> None:
    page = browser.open(f"{console.link()}", width=WIDE, height=900)
    page.goto(f"{console.url}/inbox")
    page.get_by_role("button", name="Dark").click()
    expect(page.locator("html")).to_have_attribute("data-theme", "dark")
    expect(page).to_have_url(f"{console.url}/inbox")
    page.get_by_role("button", name="Light").click()
    expect(page.locator("html")).to_have_attribute("data-theme", "light")


def test_select_all_applies_filter(console: Console, browser: Browser) -> None:
    """The selection spans pages and causes, and excludes later failures."""
    place = console.night.place
    count = place.one("SELECT count(*) FROM core.dead_letters WHERE reason = 'exhausted' AND resolved_at IS NULL")
    page = browser.open(console.link(), width=WIDE, height=900)
    page.goto(f"{console.url}/dead-letters?reason=exhausted")
    expect(page.locator("h1")).to_have_text(f"{count} dead letters")
    page.get_by_role("link", name=f"Select all {count} that match").click()
    expect(page.get_by_role("heading", name=f"All {count} that match")).to_be_visible()
    page.get_by_role("link", name=f"Discard {count}…").click()
    page.locator(".confirm").get_by_label("Reason").fill("Test data (Kim)")
    page.get_by_label("Type the number").fill("17")
    page.get_by_role("button", name=f"Discard {count}").click()
    expect(page.locator("#told")).to_contain_text(f"Type {count} to confirm the number of dead letters")
    page.goto(f"{console.url}/dead-letters?reason=exhausted&do=replay-all")
    later = place.dead("later")
    page.get_by_label("Note for the audit log").fill("Ledger is back")
    page.get_by_label("Rate").select_option("Unlimited")
    page.get_by_role("button", name=f"Replay {count}").click()
    expect(page.locator("#told")).to_contain_text(f"Replaying {count}: 0 succeeded, {count} to go")
    expect(page).to_have_url(re.compile(r"/dead-letters\?reason=exhausted&act=\d+$"))
    newest = "SELECT letter_id FROM core.bulk_dead_letters WHERE act_id = (SELECT max(id) FROM core.bulk_acts)"
    chosen = [row.letter_id for row in place.run(newest)]
    assert (len(chosen), later in chosen) == (count, False)
    assert [trouble[:3] for trouble in browser.page_errors] == ["409"]
    browser.page_errors.clear()
