"""Editing one argument in a real browser leaves every other argument identical."""

import json
from typing import Any

from playwright.sync_api import expect

from tests.rigs.dead_letters import message

UNTOUCHED = {
    "body": "qty\n1\n2",
    "footer": "",
    "leading": "\n  </textarea> &amp; celery -A yourapp \n",
    "controls": "a\r\nb\rc\t\0\u2028\x85",
    "nothing": None,
    "numeric": "007",
    "ratio": 1,
    "data": {"z": [1.0, 2**70, -0.0, True, "null", "\ud800"], "a": {"__type__": "decimal", "__value__": "1.10"}},
}


def send_mail(
    to: str,
    body: str,
    leading: str,
    controls: str,
    numeric: str | int,
    ratio: float,
    data: Any,
    footer: str = "Regards",
    nothing: str | None = "default",
    unset: int = 3,
) -> None: ...


def test_edit_changes_only_the_edited_field(console, browser, monkeypatch):
    monkeypatch.setenv("CELERY_APP", "billing")
    place = console.night.place
    console.app.state.harness.job(name="mail", shared=False)(send_mail)
    sent = message("mail-1", "mail", ["old@example.com"], **UNTOUCHED, obsolete=1)
    letter = place.dead("mail-1", "mail", message=sent)
    page = browser.open(console.link())
    page.goto(f"{console.url}/dead-letters/{letter}?do=change")
    page.get_by_label("to", exact=True).fill("new@example.com")
    page.locator("[name='remove.obsolete']").check()
    page.locator("[name=reason]").fill("Wrong address")
    page.get_by_role("button", name="Review changes").click()
    expect(page.locator(".diff tbody tr")).to_have_text(['to"old@example.com""new@example.com"', "obsolete1(not set)"])
    assert place.letter(letter).status == "pending_review"
    page.get_by_role("button", name="Replay as a new job").click()
    expect(page.locator("#told")).to_contain_text("A new job")
    kwargs = json.loads(place.waiting(f"mail-1~{letter}", "mail").message.body)[1]
    expected = UNTOUCHED | {"to": "new@example.com"}
    assert {name: json.dumps(value) for name, value in kwargs.items()} == {
        n: json.dumps(v) for n, v in expected.items()
    }
    browser.assert_quiet()


def log_in(user: str, password: str) -> None: ...


def test_review_keeps_typed_values_and_secrets_end_with_the_session(console, browser):
    place = console.night.place
    console.app.state.harness.job(name="log_in", shared=False)(log_in)
    letter = place.dead("log-in-1", "log_in", message=message("log-in-1", "log_in", ["old"], password="open-sesame"))
    page = browser.open(console.link("Kim"))
    page.goto(f"{console.url}/dead-letters/{letter}?do=change")
    page.get_by_label("user", exact=True).fill("new")
    page.locator("[name=reason]").fill("Wrong user")
    page.get_by_role("button", name="Review changes").click()
    page.get_by_role("button", name="Back").click()
    expect(page.get_by_label("user", exact=True)).to_have_value("new")
    expect(page.locator("[name=reason]")).to_have_value("Wrong user")

    page.get_by_role("button", name="Reveal masked values").click()
    expect(page.locator("#main")).to_contain_text("open-sesame")
    with page.expect_response(f"{console.url}/dead-letters/{letter}") as check:
        pass
    assert check.value.ok
    expect(page.locator("#main")).to_contain_text("open-sesame")
    place.run("UPDATE core.console_tokens SET expires_at = now() WHERE name = 'Kim' RETURNING id")
    expect(page.locator("#trouble")).to_contain_text("Your session has ended.", timeout=30_000)
    assert "open-sesame" not in page.content()
