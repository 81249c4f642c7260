"""A headless browser for the tests of pages: Debian's chromium, driven by playwright.

    def test_a_page(browser: Browser) -> None:
        page = browser.open("http://127.0.0.1:8000/letters", login=("user", "password"))
        expect(page.get_by_role("heading")).to_have_text("Letters")
        browser.assert_quiet()

Only loopback is reachable. A request to any other host is recorded as an error.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import util
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from playwright.sync_api import Browser as Chromium
    from playwright.sync_api import BrowserContext, Locator, Page, Request, Response

INSTALL_HINT = "chromium is not installed (apt-get install chromium)"
#: The environment variable that names a directory for screenshots. If it is unset, none are taken.
SCREENSHOTS = "HARNESS_SCREENSHOTS"
#: Page timeout in milliseconds.
TIMEOUT_MS = 60_000

_ARGUMENTS = [
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    # The omnibox popups use half a core even when headless. This flag replaces Playwright's list, so it repeats the
    # entries that matter.
    "--disable-features=HttpsUpgrades,HttpsFirstBalancedModeAutoEnable,MediaRouter,OptimizationHints,PaintHolding,"
    "WebUIOmniboxPopup,WebUIOmniboxAimPopup",
    # A closed port blocks external requests. Loopback bypasses the proxy.
    "--proxy-server=http://127.0.0.1:1",
]


def find_chromium() -> str | None:
    """Return the path of Chromium, or None. Prefer the headless shell, which is twice as fast."""
    names = ("chromium-headless-shell", "chromium", "chromium-browser")
    return next((path for name in names if (path := shutil.which(name))), None)


def chromium_missing() -> str | None:
    """Return how to install the browser, or None if it is installed."""
    if find_chromium() is None:
        return INSTALL_HINT
    return None if util.find_spec("playwright") else "playwright is not installed (make setup)"


class Browser:
    """A running browser. `page_errors` collects the errors of its pages."""

    def __init__(self, chromium: Chromium) -> None:
        self._chromium = chromium
        self._contexts: list[BrowserContext] = []
        self.page_errors: list[str] = []

    def open(self, url: str, *, login: tuple[str, str] | None = None, width: int = 1200, height: int = 800) -> Page:
        """Open `url` in a new context. `login` is a user name and password for basic authentication."""
        context = self._chromium.new_context(
            viewport={"width": width, "height": height},
            http_credentials={"username": login[0], "password": login[1]} if login else None,
        )
        self._contexts.append(context)
        context.set_default_timeout(TIMEOUT_MS)
        page = context.new_page()
        # Observe requests only: intercepting them would disable the cache.
        page.on("request", self._on_loopback)
        page.on("pageerror", lambda error: self.page_errors.append(f"{page.url}: script: {error}"))
        page.on("response", self._check_response)
        page.goto(url)
        return page

    def assert_quiet(self) -> None:
        """Assert that there was no script error, HTTP error or external request since the last call."""
        page_errors, self.page_errors = self.page_errors, []
        assert page_errors == []

    def shot(self, part: Page | Locator, name: str) -> None:
        """Save `name`.png if screenshots are enabled."""
        if folder := os.environ.get(SCREENSHOTS):
            Path(folder).mkdir(parents=True, exist_ok=True)
            part.screenshot(path=Path(folder, f"{name}.png"), animations="disabled")

    def forget(self) -> None:
        """Close every page."""
        for context in self._contexts:
            context.close()
        self._contexts.clear()

    def _on_loopback(self, request: Request) -> None:
        if urlsplit(request.url).hostname not in ("127.0.0.1", "localhost", None):
            self.page_errors.append(f"external request: {request.url}")

    def _check_response(self, response: Response) -> None:
        if response.status >= 400:
            self.page_errors.append(f"{response.status} {response.url}")


@contextmanager
def running() -> Iterator[Browser]:
    """Run a browser with an empty profile."""
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path=find_chromium(), args=_ARGUMENTS)
        browser = Browser(chromium)
        yield browser
        browser.forget()
        chromium.close()
