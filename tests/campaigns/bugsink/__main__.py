"""Run a failing job, a poison payload and a crash on a real worker, and read each issue's page in Bugsink.

Exits with 0 if each has one issue, whose stack trace shows the class and source, and no page shows an argument.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from tests.campaigns.bugsink import server
from tests.rigs import browser
from tests.rigs.servers import Servers, end_on_sigterm
from tests.rigs.workers import Worker, client, until

if TYPE_CHECKING:
    from playwright.sync_api import Page

CARD = "dummy-card-4242"


class Case(NamedTuple):
    """A message, the class that names its issue, and what the issue's stack trace must show."""

    task: str
    args: list[Any]
    error: str
    shown: tuple[str, ...]


CASES = (
    Case(
        "shop.charge",
        [CARD, 500],
        "CardDeclined",
        ("(permanent)", 'raise CardDeclined(f"unknown card {card}") from error', "KeyError", "in read_balance"),
    ),
    Case("shop.charge", [CARD, CARD], "InvalidPayload", ("shop.charge: dead letter", "(invalid_payload)")),
    Case("shop.export", [CARD], "WorkerLostError", ("shop.export: dead letter", "(crashed)")),
)


def main() -> int:
    if missing := browser.chromium_missing():
        print(f"bugsink: {missing}", file=sys.stderr)
        return 1
    end_on_sigterm()
    server.install()
    folder = Path(tempfile.mkdtemp(prefix="bugsink-"))
    print(f"logs: {folder}", flush=True)
    with ExitStack() as stack:
        bugsink = stack.enter_context(server.running(folder))
        servers = stack.enter_context(closing(Servers()))
        broker = servers.redis_url()
        environment = {"SENTRY_DSN": bugsink.dsn, "PYTHONPATH": str(Path(__file__).parent)}
        worker = Worker(
            broker, servers.databases().make(), folder / "worker.log", concurrency=1, environment=environment
        )
        worker.app = "shop"
        stack.callback(worker.end)
        worker.start()
        sender = stack.enter_context(client(broker))
        chromium = stack.enter_context(browser.running())
        page = _log_in(chromium, bugsink)
        for case in CASES:
            sender.send_task(case.task, case.args)
            _open_issue(page, bugsink, case)
            chromium.shot(page, f"sentry-{case.error}")
            _check_issue(page, case)
        chromium.assert_quiet()
    shutil.rmtree(folder)
    print(f"bugsink: issues={len(CASES)} ok")
    return 0


def _log_in(chromium: browser.Browser, bugsink: server.Bugsink) -> Page:
    page = chromium.open(f"{bugsink.url}/accounts/login/", width=1500, height=1000)
    page.locator("[name=username]").fill(server.USER)
    page.locator("[name=password]").fill(server.PASSWORD)
    page.get_by_role("button", name="Login").click()
    page.wait_for_url(lambda url: "login" not in url)
    return page


def _open_issue(page: Page, bugsink: server.Bugsink, case: Case) -> None:
    link = page.get_by_role("link", name=f"{case.error}: {case.task}")
    until(lambda: page.goto(f"{bugsink.url}/issues/1/") and link.count(), 60, f"an issue for {case.error}")
    page.goto(bugsink.url + str(link.get_attribute("href")))  # fails if there are several


def _check_issue(page: Page, case: Case) -> None:
    text = " ".join(page.locator("body").inner_text().split())
    assert "No stacktrace available" not in text, text
    assert [part for part in case.shown if part not in text] == [], text
    stored = page.request.get(
        str(page.get_by_role("link", name="JSON", exact=True).first.evaluate("link => link.href"))
    )
    assert case.error in stored.text()
    assert CARD not in stored.text() + page.content()


if __name__ == "__main__":
    sys.exit(main())
