"""Flower shows the same job states as the database.

The tests use a browser on one broker and Flower's API on the other.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from playwright.sync_api import Page, expect

from tests.rigs.browser import Browser
from tests.rigs.workers import until
from tests.worker.flower.conftest import HIDDEN, SECRET, Site, on_one_broker

#: The state that Flower shows, and how its exception begins ("" for none).
SHOWN = {
    "unknown": ("RETRY", "LookupError("),
    "succeeded": ("SUCCESS", ""),
    "retried": ("RETRY", "BankSilent('no answer for 4711 in 5 s"),
    "dead": ("FAILURE", "Permanent('customer 7 has no address')"),
    "replayed": ("FAILURE", "LookupError('no customer 8')"),
    "killed": ("FAILURE", "WorkerLostError("),
    "invalid": ("FAILURE", "harness.core.errors.InvalidPayload("),
    "revoked": ("REVOKED", "Revoked('revoked by its id before it ran')"),
    "expired": ("REVOKED", "Expired('expired at "),
    "foreign": ("FAILURE", "ValueError('Not a Celery message: "),
    "waits for its eta": ("RETRY", "Eta('waits until "),
    "secret": ("SUCCESS", ""),
    "plain": ("SUCCESS", ""),
    "runs": ("SUCCESS", ""),
}
#: Rows of a task's page that a screenshot leaves out: they differ from machine to machine.
LEFT_OUT = ["Worker", "Traceback", "Client", "Clock", "Timestamp", "Exchange", "Root", "Root id", "Children"]
#: Rows that are irrelevant here.
LEFT_OUT += ["Arguments", "Routing key", "Sent"]


@pytest.fixture(autouse=True)
def _assert_no_errors(site: Site, browser: Browser) -> Iterator[None]:
    """Assert that there are no script errors, HTTP errors or Flower warnings."""
    yield
    browser.assert_quiet()
    assert site.complaints() == []


ROWS = ("UUID", "Status", "Exception", "Result", "Keyword arguments", "ETA", "Sent")


def row(page: Page, name: str) -> str:
    """Return the value of a row on a task's page, or an empty string."""
    rows = page.locator(".detail-row").filter(has=page.get_by_text(name, exact=True))
    return rows.locator("dd").inner_text().split("\nCopy")[0].strip() if rows.count() else ""


def shown(page: Page) -> dict[str, str]:
    expect(page.locator("#task-page")).to_be_visible()
    return {name: row(page, name) for name in ROWS}


def get_task_info(known: dict[str, Any]) -> dict[str, str]:
    """Return a field of a task from Flower's API."""
    return {
        "UUID": known["uuid"],
        "Status": known["state"],
        "Exception": known["exception"] or "",
        "ETA": known["eta"] or "",
        "Sent": str(known["sent"] or ""),
    }


def shoot(browser: Browser, page: Page, name: str) -> None:
    """Take a screenshot of a task's page for the docs."""
    page.evaluate(
        """names => document.querySelectorAll(".detail-row").forEach(
               row => names.includes(row.querySelector("dt").textContent.trim()) && row.remove())""",
        LEFT_OUT,
    )
    browser.shot(page.locator("#task-page"), name)


def test_flower_shows_state_error_and_id(site: Site, browser: Browser) -> None:
    page = site.open(browser, "healthcheck", width=820, height=1600) if site.shows else None
    seen = {}
    for scenario, (state, error) in SHOWN.items():
        known = site.await_state(scenario, state)
        if scenario == "succeeded":
            # The producer's event may come after those of the worker.
            until(lambda scenario=scenario: site.get_task_info(scenario).get("sent"), 60, "the event of the producer")
            known = site.get_task_info(scenario)
        if page:
            page.goto(f"{site.url}/task/{site.ids[scenario]}")
        displayed = seen[scenario] = shown(page) if page else get_task_info(known)
        assert (displayed["UUID"], displayed["Status"]) == (site.ids[scenario], state), scenario
        assert displayed["Exception"].startswith(error), (scenario, displayed)
        assert bool(displayed["Exception"]) == bool(error), (scenario, displayed)
        assert bool(displayed["ETA"]) == (state == "RETRY"), (scenario, displayed)
        assert bool(displayed["Sent"]) == (scenario == "succeeded"), scenario
        if page and scenario in ("dead", "retried"):
            shoot(browser, page, f"flower-{scenario}")
    # An unknown task becomes a dead letter after a minute or two.
    passing = {site.ids["unknown"]}
    letters = {letter["job_id"]: letter for letter in site.harness("dead-letters", "list")["dead_letters"]}
    dead = {site.ids[scenario]: scenario for scenario, (state, _) in SHOWN.items() if state in ("FAILURE", "REVOKED")}
    assert letters.keys() - passing == dead.keys()
    for job_id, scenario in dead.items():
        letter = letters[job_id]
        assert letter["error_message"].splitlines()[0] in seen[scenario]["Exception"], scenario
        assert letter["error_type"].rpartition(".")[2] in seen[scenario]["Exception"], scenario
    waiting = {site.ids[scenario] for scenario, (state, _) in SHOWN.items() if state == "RETRY"}
    assert {entry[0] for entry in site.state.sql("SELECT job_id FROM core.inbox")} | passing == waiting


@on_one_broker
def test_duplicate_does_not_change_state(site: Site, browser: Browser) -> None:
    copies: dict[str, tuple[str, dict[str, Any]]] = {
        "succeeded": ("shop.credit_points", {"account_id": 7, "points": 50}),
        "dead": ("shop.send_invoice", {"customer": 7}),
        "waits for its eta": ("shop.credit_points", {"account_id": 3, "points": 1}),
    }
    page = site.open(browser, "healthcheck")
    for scenario, (task, kwargs) in copies.items():
        state, error = SHOWN[scenario]
        before, since = site.await_state(scenario, state), time.time()
        site.send(scenario, task, kwargs=kwargs)
        site.await_state(scenario, state, since)
        page.goto(f"{site.url}/task/{site.ids[scenario]}")
        displayed = shown(page)
        assert displayed["Status"] == state
        assert displayed["Exception"].startswith(error)
        assert displayed["Result"] == str(before["result"]), "that of the run that took effect"
    assert site.state.sql("SELECT count(*) FROM credits WHERE account_id IN (3, 7)")[0][0] == 1


@on_one_broker
def test_replay_outcome_is_shown(site: Site, browser: Browser) -> None:
    site.await_state("replayed", "FAILURE")
    letter, since = site.letter("replayed"), time.time()
    assert letter["job_id"] == site.ids["replayed"]
    site.harness("dead-letters", "replay", str(letter["dead_letter_id"]))
    known = site.await_state("replayed", "FAILURE", since)
    assert known["retried"] >= since, "it was no longer shown as a failure while it waited"
    until(lambda: site.letter("replayed")["status"] == "pending_review", 30, "the dead letter is reopened")

    site.state.sql("INSERT INTO customers VALUES (8)")
    site.harness("dead-letters", "replay", str(letter["dead_letter_id"]))
    site.await_state("replayed", "SUCCESS", since)
    page = site.open(browser, f"task/{letter['job_id']}", width=820, height=1600)
    displayed = shown(page)
    assert (displayed["Status"], displayed["UUID"]) == ("SUCCESS", letter["job_id"])
    assert displayed["Result"] == "'account of 8'"
    assert site.state.letter(letter["job_id"]) is None
    shoot(browser, page, "flower-replayed")


@on_one_broker
def test_secret_argument_is_masked(site: Site, browser: Browser) -> None:
    known = site.await_state("secret", "SUCCESS")
    page = site.open(browser, f"task/{site.ids['secret']}")
    assert shown(page)["Keyword arguments"] == HIDDEN
    assert str(SECRET) not in page.content() + str(known)
    assert site.state.sql("SELECT points FROM credits WHERE account_id = :id", id=SECRET)[0][0] == 1


@on_one_broker
def test_task_list_filters_sorts_and_searches(site: Site, browser: Browser) -> None:
    page = site.open(browser, "tasks", width=1200, height=800)

    def cells(number: int) -> list[str]:
        return page.locator(f"#tasks-table tbody tr td:nth-child({number})").all_inner_texts()

    def soon(condition: Callable[[], bool], what: str) -> None:
        for _ in range(300):
            if condition():
                return
            page.wait_for_timeout(100)
        raise AssertionError(f"not within 30 s: {what}; {cells(1)} {cells(2)} {cells(3)}")

    # Beat adds tasks every minute.
    page.get_by_role("searchbox").fill("name:shop")
    ours = {site.ids[scenario] for scenario in SHOWN if scenario != "foreign"}
    soon(lambda: ours <= set(cells(2)), "a row for each job")
    browser.shot(page, "flower-tasks")
    for button, state in (("Retried", "RETRY"), ("Failed", "FAILURE"), ("Succeeded", "SUCCESS")):
        page.get_by_role("button", name=button).click()
        soon(lambda state=state: set(cells(3)) == {state}, f"only {state}")
    page.get_by_role("searchbox").fill("state:FAILURE name:shop.send_invoice")
    soon(lambda: cells(2) == [site.ids["dead"]], "the one that was searched for")
    page.get_by_role("searchbox").fill("name:shop")
    soon(lambda: ours <= set(cells(2)), "a row for each job again")
    for column, heading in ((1, "Name"), (3, "State")):
        page.locator(".dataTables_scrollHead th").filter(has_text=heading).click()
        soon(lambda column=column: len(cells(column)) > 9 and cells(column) == sorted(cells(column)), heading)


def test_worker_and_broker_pages_render(site: Site, browser: Browser) -> None:
    worker = site.await_state("succeeded", "SUCCESS")["worker"]
    if not site.shows:  # the same pages, with this broker's figures
        assert "<td>shop.credit_points</td>" in "".join(site.text(f"worker/{worker}").split())
        assert "<td>shop</td>" in site.text("broker")
        return
    page = site.open(browser, "workers")
    expect(page.locator("#workers-online")).to_have_text("1")
    page.locator("#workers-table tbody a").first.click()
    expect(page.locator("#workername")).to_have_text(worker)
    for tab in page.locator(".worker-tabs-nav a").all():
        tab.click()
        expect(page.locator(str(tab.get_attribute("data-bs-target")))).to_be_visible()
    page.locator("#worker-tab-tasks").click()
    expect(page.locator("#tab-tasks")).to_contain_text("shop.credit_points")
    page.goto(f"{site.url}/broker")
    expect(page.locator("#queue-table tbody")).to_contain_text("shop")


def test_revoke_and_terminate(site: Site, browser: Browser) -> None:
    running = site.send("terminated", "shop.import_orders", kwargs={"seconds": 120})
    waiting = site.send("revoked while it waits", "shop.charge_card", kwargs={"order": "4712"})
    page = site.open(browser) if site.shows else None
    for scenario, state, button, request in (
        ("terminated", "STARTED", "Terminate", "?terminate=true"),
        ("revoked while it waits", "RETRY", "Revoke", ""),
    ):
        site.await_state(scenario, state)
        if page:
            page.goto(f"{site.url}/task/{site.ids[scenario]}")
            page.get_by_role("button", name=button).click()
            expect(page.locator("#toast-container")).to_contain_text("evoke")
        else:  # what the button sends
            site.text(f"api/task/revoke/{site.ids[scenario]}{request}", "POST")
    # Workers check for revocation at the next attempt, so make it due now.
    site.state.sql("UPDATE core.inbox SET available_at = now() WHERE job_id = :id", id=waiting)
    for job_id, scenario in ((running, "terminated"), (waiting, "revoked while it waits")):
        site.await_state(scenario, "REVOKED")
        if page:
            page.goto(f"{site.url}/task/{job_id}")
            assert shown(page)["Status"] == "REVOKED"
        assert site.state.letter(job_id).reason == "revoked"


@on_one_broker
def test_login_is_required(site: Site, browser: Browser) -> None:
    page = browser.open(f"{site.url}/healthcheck")
    assert page.inner_text("body") == "OK"
    assert page.request.get(f"{site.url}/tasks").status == 401
    assert page.request.get(f"{site.url}/api/tasks").status == 401
