"""Answer "did the task for order 4711 run?" in a real browser, with a week of runs."""

from playwright.sync_api import expect

from tests.features.history.sample import checkout, fill, record, run
from tests.ops.console.pages.conftest import Console
from tests.rigs.browser import Browser


def test_order_is_found_by_its_argument(console: Console, browser: Browser) -> None:
    database = console.night.place.database
    fill(database, 3000)
    record(database, checkout())
    page = browser.open(console.link(), width=1280, height=640)
    page.get_by_role("link", name="Tasks", exact=True).click()
    page.get_by_role("link", name="Finished").click()
    expect(page.locator("tbody tr")).to_have_count(50)
    page.get_by_label("ID or argument", exact=True).fill("order_id=4711")
    page.keyboard.press("Enter")
    expect(page.locator("tbody tr")).to_have_count(8)
    browser.shot(page, "console-runs")
    page.get_by_label("Outcome").select_option("Retried")
    expect(page.locator("tbody tr")).to_have_count(2)
    page.get_by_role("link", name="shop.charge_card").first.click()
    expect(page.locator("h1")).to_have_text("shop.charge_card completed")
    expect(page.locator(".timeline tbody tr")).to_have_count(7)
    page.set_viewport_size({"width": 1280, "height": 870})
    browser.shot(page, "console-run")
    browser.assert_quiet()


def test_one_long_run_does_not_squeeze_the_other_rows(console: Console, browser: Browser) -> None:
    long = run("long", 1, task="shop.tasks." + "x" * 70, queue="layout", arguments={"url": "y" * 150}, attempt=12)
    record(console.night.place.database, [long, run("short", 2, queue="layout")])
    page = browser.open(console.link(), width=1280)
    page.goto(f"{console.url}/runs?queue=layout")
    assert page.locator("tbody tr").last.evaluate("(row) => row.offsetHeight") < 50  # one line
    page.set_viewport_size({"width": 390, "height": 800})
    assert page.locator("tbody .narrow.clamp").first.evaluate("(text) => text.offsetHeight") < 50  # two lines
