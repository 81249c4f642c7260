"""Ask an operator's eight questions of a running application with only plain tasks, in a real browser."""

import json
import os
import re
import signal
from contextlib import ExitStack
from dataclasses import dataclass

import pytest
from celery import _state, chord
from playwright.sync_api import expect

from harness.ops.access.identity import Identity
from harness.ops.admin import Admin
from tests.ops.console.pages.accessibility import PHONE, WIDE, colours, violations
from tests.ops.console.pages.conftest import serve
from tests.ops.console.pages.shop_app import create_app
from tests.rigs import forked
from tests.rigs.workers import ROOT, ForkedWorker, State, until

APP = "tests.ops.console.pages.shop_app"


@dataclass
class Operator:
    browser: object
    page: object
    url: str
    has_broker: bool

    def follow(self, *links):
        """Start at the overview."""
        self.page.goto(self.url)
        for name in links:
            self.open(self.page.get_by_role("link", name=re.compile(f"^{name}")).first)

    def open(self, link):
        """Wait for the page to load. Chromium refuses a reload while it is switching pages."""
        with self.page.expect_navigation():
            link.click()

    def search(self, words):
        self.page.goto(self.url)
        self.page.get_by_label("Find a task").fill(words)
        with self.page.expect_navigation():
            self.page.keyboard.press("Enter")

    def read(self, pattern, selector="main"):
        """Reload until the page says so."""

        def is_shown():
            self.page.reload()
            return re.search(pattern, " ".join(" ".join(self.page.locator(selector).all_inner_texts()).split()))

        try:
            until(is_shown, 60, pattern)
        except AssertionError:
            print(self.page.locator("main").inner_text())
            raise
        untrue = "outbox|taken effect" if self.has_broker else "outbox|taken effect|relay"
        assert not re.search(untrue, self.page.locator("body").inner_text())

    def look(self, name):
        """Check the page in the light, dark and phone layouts."""
        if not self.has_broker:  # once is enough
            return
        for layout, scheme, width in (("", "light", WIDE), ("-phone", "light", PHONE), ("-dark", "dark", WIDE)):
            self.page.emulate_media(color_scheme=scheme, reduced_motion="reduce")
            self.page.set_viewport_size({"width": width, "height": 720})
            self.browser.shot(self.page, f"console-{name}{layout}")
            assert (colours(self.page) if layout else violations(self.page, alike=False)) == [], (name, layout)
            assert self.page.evaluate("document.documentElement.scrollWidth") <= width, (name, layout)
        self.page.emulate_media(color_scheme="light")


@pytest.mark.parametrize("broker", ["redis", "harness://"])
def test_eight_questions_get_true_answers(broker, redis_url, database, tmp_path, browser, monkeypatch):
    # Celery would add other tests' shared jobs to this application, which must have none.
    builtins = {each for each in _state._on_app_finalizers if each.__module__ == "celery.app.builtins"}
    monkeypatch.setattr(_state, "_on_app_finalizers", builtins)
    url = redis_url if broker == "redis" else broker
    harness = create_app(url, database, tmp_path)
    app = harness.app
    admin = Admin(harness, Identity.superuser("Ann"))

    def start(name, *options):
        options = ["-n", name, *options]
        worker = ForkedWorker(url, database, tmp_path / name, options=options, environment={"FOLDER": str(tmp_path)})
        worker.app, worker.concurrency = APP, 4
        stack.callback(worker.kill)
        return worker.start()

    def task(name, **kwargs):
        return app.signature(f"shop.{name}", kwargs=kwargs)

    def assert_surfaces_agree(job_id, status):
        [served] = page.request.get(f"{console.url}/api/v1/jobs/{job_id}").json()
        command = forked.celery(["-A", APP, "harness", "job", job_id, "--json"], first.environment, ROOT)
        [printed] = json.loads(command.stdout)
        assert (served["status"], printed["status"], printed["task"]) == (status, status, served["task"])

    with ExitStack() as stack:
        stack.callback(app.close)
        stack.callback(harness.close)
        state = State(database)
        stack.callback(state.close)
        first = start("celery@web-1", "-B", "-s", str(tmp_path / "schedule"))
        second = start("celery@web-2", "-Q", "reports")
        mail = task("send_mail", order_id=4711).delay()
        charge = task("charge", order_id=4712).delay()
        reminders = [task("remind", order_id=5000 + number).apply_async(countdown=3600) for number in range(20)]
        images = [task("resize" if number % 4 else "thumbnail", order_id=6000 + number).delay() for number in range(40)]
        shipment = (task("reserve", order_id=4713) | task("pack", order_id=4713) | task("ship")).delay()
        summary = chord([task("reserve"), task("remind"), task("send_mail")])(task("summarize"))
        console = stack.enter_context(serve(harness))
        page = browser.open(console.link(), width=WIDE)
        stack.callback(browser.forget)
        ann = Operator(browser, page, console.url, has_broker=broker == "redis")
        expect(page.get_by_role("navigation", name="Pages")).to_have_text(
            re.compile(r"Overview\s+Tasks\s+Dead letters[\s\d]+Trends\s+Workers\s+Schedule\s+System\s+Audit\s*$")
        )

        # Did order 4711's mail go out?
        ann.search("order_id=4711")
        ann.read("shop.send_mail order_id 4711 Completed")
        ann.open(page.get_by_role("link", name="shop.send_mail"))
        expect(page.locator("h1")).to_have_text("shop.send_mail completed")
        assert_surfaces_agree(mail.id, "completed")

        # What is running, and for how long?
        ann.follow("Tasks")
        ann.read(r"shop.pack order_id=4713 \S+ jobs celery@web-1 \d+ s")
        ann.look("running")
        ann.read(r"Running \d Queued 4\d Retrying 1 Scheduled 20 ")

        # What fills this queue?
        ann.follow()
        ann.open(page.locator("[aria-label^=Queues] tr", has_text="images").get_by_role("link", name="What fills it?"))
        ann.read(r"images 40 messages, the oldest for \d.* shop.resize 75.0%.* shop.thumbnail 25.0%")
        ann.look("queue")
        ann.search("order_id=6007")
        ann.read(f"shop.resize {images[7].id}.* queued in images")
        assert_surfaces_agree(images[7].id, "queued")

        # What is scheduled?
        ann.follow("Tasks", "Scheduled")
        expect(page.locator("tbody tr", has_text="shop.remind")).to_have_count(20)
        ann.look("scheduled")
        row = page.locator("tbody tr", has_text="order_id=5003")
        assert row.get_by_role("link").evaluate("link => link.clientWidth < link.scrollWidth / 2")
        row.get_by_role("button", name="Copy the ID").click()
        page.get_by_label("Find a task").press("Control+V")
        expect(page.get_by_label("Find a task")).to_have_value(reminders[3].id)
        ann.search("order_id=5003")
        ann.read(reminders[3].id)
        ann.search(reminders[3].id)
        ann.read(r"Scheduled, due in (1 h|5\d min).*order_id 5003")

        # Why is this task retrying?
        ann.follow("Tasks", "Retrying")
        ann.read(r"shop.charge order_id=4712 .*ConnectionError")
        ann.look("retrying")
        ann.search(charge.id)
        ann.read(r"Retrying, attempt 3, due in .* 2 raised \S*ConnectionError.*1\. Retried.*2\. Retried")
        ann.look("task")
        assert_surfaces_agree(charge.id, "retrying")

        # Where is this workflow stuck?
        ann.search(shipment.id)
        ann.read("It waits for shop.pack, which is running on celery@web-1")
        ann.read("^shop.reserve.*Completed shop.pack.*Running shop.ship.*Not seen yet$", ".timeline tbody tr")
        ann.look("workflow")
        command = forked.celery(["-A", APP, "harness", "job", shipment.id], first.environment, ROOT)
        assert "running on celery@web-1" in " ".join(command.stderr.split())
        ann.search(summary.id)
        ann.read(r"^(shop\.\w+ [^A-Z]*Completed ?){4}$", ".timeline tbody tr")

        # When did the nightly task last run, and how did it end?
        ann.follow("Schedule")
        ann.read(r"shop.poll_bank poll every 5 s [^,]*, failed \d\d:\d\d:\d\d[^,]* Overdue since .* harness.alert")
        ann.read(r"^harness.seal.* every 1 min \d", "tbody tr:last-child")
        page.get_by_role("row", name="shop.close_books").get_by_role("button", name="Run now").click()
        started = page.locator("#told a").inner_text()
        ann.follow("Schedule")
        ann.read("shop.close_books nightly every day at 03:00 UTC [^,]*, failed .*03:00")
        ann.look("schedule")
        ann.open(page.get_by_role("row", name="shop.close_books").get_by_role("link", name="failed"))
        ann.read(f"{started} Dead-lettered.*the books do not balance")

        # A drained worker leaves its queue alone until it is resumed.
        ann.follow("Workers")
        controls = page.get_by_role("region", name="celery@web-2")
        controls.get_by_role("button", name="Drain").click()
        expect(page.locator("#told")).to_contain_text("stopped consuming")
        ann.read("celery@web-2 Drained.* Queues None")
        report = task("summarize").apply_async(queue="reports")
        ann.read("celery@web-2 Drained")
        assert not report.ready()
        controls.get_by_role("button", name="Resume").click()
        until(report.ready, 60, "the resumed worker runs it")
        ann.follow("Workers")
        ann.read("celery@web-2 Consuming")
        audited = state.sql("SELECT action, actor FROM core.audit_log WHERE details ? 'worker' AND actor = 'Ann'")
        assert sorted(map(tuple, audited)) == [("drained", "Ann"), ("undrained", "Ann")]

        # Which worker is unhealthy?
        os.killpg(second.process.pid, signal.SIGSTOP)
        age = "UPDATE core.workers SET seen_at = now() - interval '2 min' WHERE status ->> 'name' = :name RETURNING 1"
        until(lambda: state.sql(age, name="celery@web-2") and admin.fleet.find()[0].is_unhealthy, 60)
        ann.follow()
        ann.read("celery@web-2 is not responding")
        ann.follow("celery@web-2 is not responding")
        ann.read("celery@web-2 Not responding.*celery@web-1 Consuming.*shop.pack")
        ann.look("workers")

        # A worker that shuts down is not listed.
        (tmp_path / "go").touch()
        os.kill(first.process.pid, signal.SIGTERM)
        until(lambda: not first.alive, 120, "it has shut down")
        assert [worker.name for worker in admin.fleet.find()] == ["celery@web-2"]
        assert [error for error in browser.page_errors if not error.startswith("404")] == []
        browser.page_errors.clear()
