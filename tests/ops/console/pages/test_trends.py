"""An operator goes from the overview to a task's week, and reads values from its charts."""

import re

from playwright.sync_api import expect

from tests.ops.console.pages.conftest import Console
from tests.rigs.browser import Browser


def test_trends_lead_from_a_queue_to_a_task_and_show_values(console: Console, browser: Browser) -> None:
    page = browser.open(console.link(), width=1280, height=920)
    page.get_by_label("Queues and throughput").get_by_role("link", name="billing", exact=True).click()
    expect(page.locator("h1")).to_have_text("Queue billing")
    page.get_by_role("link", name="Last week").click()
    page.get_by_role("link", name="billing.credit_points").click()
    expect(page.locator("h1")).to_have_text("billing.credit_points")
    expect(page.get_by_role("link", name="Last week")).to_have_attribute("aria-current", "page")
    expect(page.get_by_role("img")).to_have_count(4)

    readout = page.locator(".plot g text:visible")
    expect(readout).to_have_count(0)
    page.get_by_role("img", name="Throughput").hover()
    expect(readout).to_have_text(re.compile(r"\w+ \d\d:\d\d · [\d,]+ completed, [\d,]+ retried, \d+ failed"))
    page.get_by_role("img", name="Duration").hover()
    expect(readout).to_have_text(re.compile(r"· median \d+ ms, p95 .+, p99 "))
    browser.shot(page, "console-trends")
    browser.assert_quiet()
