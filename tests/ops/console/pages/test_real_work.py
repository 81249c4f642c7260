"""The pages and their buttons are correct for a real worker's jobs and tasks."""

import re
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from typing import Any

import pytest
from celery import Celery
from playwright.sync_api import expect

from harness.arguments.redaction import MASK
from harness.ops.alerts import unattended
from tests.ops.console.pages.conftest import serve
from tests.ops.console.pages.truth_app import create_app
from tests.rigs.workers import ForkedWorker, State, until

DAYS = 86_400


@dataclass
class Shop:
    app: Any
    console: Any
    state: State
    page: Any = None

    def send(self, task, job_id, options=None, **kwargs):
        self.app.tasks[task].apply_async(kwargs=kwargs, task_id=job_id, **(options or {}))

    def read(self, path, pattern):
        """Load a page until it says so."""

        def is_shown():
            self.page.goto(self.console.url + path)
            return re.search(pattern, " ".join(self.page.locator("main").inner_text().split()))

        until(is_shown, 60, f"{path} says {pattern}")

    def search(self, words):
        self.page.goto(self.console.url)
        self.page.get_by_label("Find a task").fill(words)
        with self.page.expect_navigation():
            self.page.keyboard.press("Enter")

    def confirm(self, link, button, **fields):
        self.page.get_by_role("link", name=link).click()
        for label, value in ({"Reason": "INC-812"} | fields).items():
            self.page.get_by_label(re.compile(f"^{label}")).fill(value)
        self.page.get_by_role("button", name=button).click()


@contextmanager
def open_shop(broker, database, folder):
    with ExitStack() as stack:
        harness = stack.enter_context(closing(create_app(broker, database)))
        stack.callback(harness.app.close)
        worker = ForkedWorker(broker, database, folder / "log", environment={"TRUTH_APP": "1"})
        worker.app, worker.concurrency = "tests.ops.console.pages.truth_app", 2
        stack.callback(worker.kill)
        worker.start()
        yield Shop(harness.app, stack.enter_context(serve(harness)), stack.enter_context(closing(State(database))))


@pytest.fixture(scope="module")
def running_shop(servers, tmp_path_factory):
    url = servers.databases().make()
    with open_shop("harness://", url, tmp_path_factory.mktemp("shop")) as opened:
        yield opened
    servers.databases().drop(url)


@pytest.fixture
def shop(running_shop, browser):
    running_shop.page = browser.open(running_shop.console.link())
    return running_shop


@pytest.mark.parametrize("task", ["charge", "mail"])
def test_postponing_makes_nothing_earlier_and_run_now_runs_it(shop, task):
    shop.send(task, f"later-{task}", {"countdown": 3 * DAYS, "expires": 5 * DAYS}, order_id=1)
    page = shop.page
    shop.search(f"later-{task}")
    shop.confirm("Postpone…", "Postpone")
    expect(page.locator("#told")).to_contain_text("Nothing was done. It is already due later")
    expect(page.locator("h1")).to_contain_text(re.compile("in (2 d|3 d)"))
    page.get_by_label("Until").select_option("In 7 days")
    page.get_by_role("button", name="Postpone").click()
    expect(page.locator("#told")).to_contain_text("it will expire instead of running")
    expect(page.locator(".life")).to_contain_text(re.compile("Postponed until .* by Ann: INC-812"))
    page.get_by_role("button", name="Run now").click()
    expect(page.locator("h1")).to_contain_text(re.compile("[Cc]ompleted"))
    expect(page.get_by_role("button", name="Run now")).to_have_count(0)


def test_run_now_runs_a_tracked_task_with_a_countdown(shop):
    shop.send("mail", "soon", {"countdown": DAYS})
    shop.search("soon")
    shop.page.get_by_role("button", name="Run now").click()
    expect(shop.page.locator("h1")).to_have_text("mail completed")


def test_terminated_task_has_a_page_and_counts_in_the_trends(shop):
    shop.send("hang", "hung")
    shop.read("/jobs?id=hung", "Running for")
    expect(shop.page.locator("main")).not_to_contain_text("not recorded")
    shop.confirm("Terminate…", "Terminate the task")
    expect(shop.page.locator("#told")).to_contain_text("Terminated.")
    expect(shop.page.locator(".life")).to_contain_text("Terminated by Ann: INC-812")
    shop.read("/trends?task=hang", "1 failed")


def test_reused_id_shows_the_first_arguments_and_links_to_the_conflict(shop):
    shop.send("charge", "reused", order_id=111)
    shop.read("/jobs?id=reused", "Completed Started.*order_id 111")
    shop.send("charge", "reused", order_id=222)
    shop.read("/runs?q=order_id=222", "Failed")
    shop.read("/jobs?id=reused", "Completed Started.*order_id 111")
    expect(shop.page.locator("main")).not_to_contain_text("order_id 222")
    shop.page.get_by_role("link", name=re.compile(r"^dead letter \d")).click()
    expect(shop.page.locator("h1")).to_contain_text("Conflict")


@pytest.mark.parametrize("task", ["charge", "mail"])
def test_cancelled_step_stops_its_chain(shop, task):
    first = shop.app.tasks["mail"].si().set(task_id=f"first-{task}")
    second = shop.app.tasks[task].si(order_id=2).set(task_id=f"second-{task}", countdown=DAYS)
    (first | second).delay()
    shop.read(f"/jobs?id=second-{task}", "Postpone…")
    shop.confirm("Cancel…", "Cancel the")
    expect(shop.page.locator("#told")).to_contain_text("Cancelled.")
    shop.read(f"/jobs?id=first-{task}", f"{task} was cancelled, so the workflow has stopped")


def test_queue_that_nobody_reads_is_a_problem_and_is_searched(shop):
    shop.send("mail", "lost-mail", {"queue": "typo"}, order_id=400)
    shop.read("/", "No worker reports that it consumes the queue typo")
    shop.page.get_by_role("link", name="typo", exact=True).click()
    expect(shop.page.locator("h1")).to_have_text("Queue typo")
    shop.search("order_id=400")
    expect(shop.page.get_by_role("link", name="lost-mail")).to_be_visible()


@pytest.mark.parametrize("prefix", ["", "[shop]*"])
def test_redis_queue_that_only_its_sender_names_is_a_problem_and_is_searched(redis_url, database, browser, prefix):
    options = {"global_keyprefix": prefix}
    with Celery(broker=redis_url, broker_transport_options=options, set_as_current=False) as sender:
        with sender.connection_for_write() as connection:
            stale = [f"gone-{number}" for number in range(1000)]
            connection.default_channel.client.sadd("_kombu.binding.reply.celery.pidbox", *stale)
        sender.send_task("another_app.task", queue="foreign")
        sender.send_task("mail", kwargs={"order_id": 400}, task_id="lost-mail", queue="typo")
        sender.send_task("charge", kwargs={"order_id": 400}, task_id="lost-charge", queue="urgent", priority=6)
    with closing(create_app(redis_url, database)) as harness, harness.app as app:
        app.conf.broker_transport_options = options
        with serve(harness) as console:
            shop = Shop(app, console, None, browser.open(console.link()))
            shop.read("/", "consumes the queue typo .*consumes the queue urgent")
            expect(shop.page.locator("main")).not_to_contain_text("foreign")
            shop.page.get_by_role("link", name="typo", exact=True).click()
            expect(shop.page.locator("h1")).to_have_text("Queue typo")
            shop.search("order_id=400")
            expect(shop.page.get_by_role("link", name=re.compile("^lost-"))).to_have_count(2)
            assert [queue.name for queue in unattended.measure(harness) if queue.is_unattended] == ["typo", "urgent"]
            browser.forget()


def test_number_finds_the_task_with_that_id_and_the_one_with_that_argument(shop):
    shop.send("charge", "4711", {"countdown": DAYS}, order_id=3)
    shop.send("charge", "by-argument", {"countdown": DAYS}, order_id=4711)
    shop.search("4711")
    shop.page.evaluate("refresh()")
    expect(shop.page.locator("h1")).to_contain_text("Waiting for its first attempt")
    expect(shop.page.get_by_role("link", name="by-argument")).to_be_visible()


def test_edit_on_a_broker_keeps_the_password_and_both_tabs_find_the_new_job(broker_url, database, tmp_path, browser):
    with open_shop(broker_url, database, tmp_path) as shop:
        shop.page = late = browser.open(shop.console.link("Kim"))
        shop.send("charge", "countdown", {"countdown": DAYS}, order_id=400)
        shop.send("charge", "bad", order_id=-1, url="https://ann:dummy-password@bank.example/pay")
        shop.read("/jobs?id=order_id=400", "Results.*countdown")
        shop.read("/dead-letters/1", "no order -1")
        shop.confirm("Edit and replay…", "Review changes", order_id="6")
        expect(late.locator(".diff")).to_be_visible()

        shop.page = page = browser.open(shop.console.link())
        shop.read("/dead-letters/1", "no order -1")
        shop.confirm("Edit and replay…", "Review changes", order_id="5", url=f"https://ann:{MASK}@other.example/pay")
        expect(page.locator("#told")).to_contain_text("Nothing was done")
        page.get_by_role("link", name="Cancel", exact=True).click()
        expect(page.locator(".confirm")).to_have_count(0)
        shop.confirm("Edit and replay…", "Review changes", order_id="5")
        page.get_by_role("button", name="Replay as a new").click()
        expect(page.locator("main")).to_contain_text("The new task is bad~1: Completed.")

        late.get_by_role("button", name="Replay as a new").click()
        expect(late.locator("#told")).to_contain_text("Ann edited this dead letter")
        expect(late.locator("main")).to_contain_text("The new task is bad~1: Completed.")
        expect(late.locator("main")).not_to_contain_text("will not run")
        shop.read("/jobs?id=bad", "^Tasks / bad Replaced .* Replaced by bad~1")
        browser.forget()
