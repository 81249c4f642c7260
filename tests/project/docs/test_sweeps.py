"""The examples of the guide to sweeps hold in each situation that it names, on a real worker."""

import os
import re
from contextlib import closing, contextmanager
from threading import Thread
from wsgiref.simple_server import WSGIRequestHandler, make_server

import psycopg2
import pytest
from celery import Celery

from harness.testing import Worker
from tests.project.docs.pages import DOCS, ROOT, run_tests
from tests.project.docs.sweep_shops import PAGE, VARIANTS, Provider, Shop, get_examples, save_project

#: `owed` cannot grow beyond this, so the row's job always fails.
FULL = 2**31 - 1
#: Holds up the sweep that marks the first row, while the test has advisory lock 1.
HOLD_MARK = """
CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NEW; END';
CREATE TRIGGER hold BEFORE UPDATE ON subscriptions FOR EACH ROW
WHEN (NEW.id = 1 AND NEW.sent_for IS NOT NULL) EXECUTE FUNCTION hold()
"""
#: Cancels the second row as the sweep marks it, and so before its job runs.
CANCEL_WITH_MARK = """
CREATE FUNCTION cancel() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.is_active = false; RETURN NEW; END';
CREATE TRIGGER cancel BEFORE UPDATE ON subscriptions FOR EACH ROW
WHEN (NEW.id = 2 AND NEW.sent_for IS NOT NULL) EXECUTE FUNCTION cancel()
"""


class QuietHandler(WSGIRequestHandler):
    def log_message(self, *_):
        pass


@contextmanager
def open_shop(variant, folder, database, broker, batch=None):
    environment = save_project(variant, folder, database, broker)
    if batch is not None:
        with (folder / "shop" / "tasks.py").open("a") as module:
            module.write(f"BATCH = {batch}\n")
    provider = Provider()
    with make_server("127.0.0.1", 0, provider, handler_class=QuietHandler) as server:
        Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        environment["MAIL_URL"] = f"http://127.0.0.1:{server.server_port}"
        options = {"broker_url": broker, "database_url": database, "environment": environment, "longest_wait": 0.01}
        try:
            with (
                Celery(broker=broker, set_as_current=False) as sender,
                Worker("shop.celery", folder / "worker", service="shop", concurrency=2, **options) as worker,
            ):
                yield Shop(folder, environment, worker, sender, provider)
        finally:
            server.shutdown()


@pytest.fixture(scope="module", params=VARIANTS)
def running_shop(request, servers, tmp_path_factory):
    """A shop whose batches have three rows."""
    database = servers.databases().make()
    with open_shop(request.param, tmp_path_factory.mktemp("sweeps"), database, servers.redis_url(), 3) as shop:
        shop.sql(HOLD_MARK)
        yield shop
    servers.databases().drop(database)


@pytest.fixture
def shop(running_shop):
    running_shop.sql("TRUNCATE subscriptions RESTART IDENTITY; DELETE FROM core.dead_letters")
    running_shop.sql("DELETE FROM core.processed_jobs WHERE state = 'dead'")
    running_shop.provider.requests.clear()
    return running_shop


@contextmanager
def holding_a_sweep(shop):
    """Send a sweep, and keep it in its transaction once it has locked its first batch."""
    with closing(psycopg2.connect(shop.environment["DATABASE_URL"])) as holder, holder.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_lock(1)")
        job_id = shop.send_sweep()
        waiting = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"
        shop.worker.until(lambda: shop.sql(waiting), 120)
        yield
    shop.worker.wait(job_id, "done", 120)
    shop.wait_until_idle()


def test_overlapping_sweeps_handle_each_row_once(shop):
    shop.add_due(7)
    with holding_a_sweep(shop):
        shop.send_sweep()
        shop.worker.until(lambda: shop.list_owed() == [0] * 3 + [900] * 4, 120)
    assert (shop.list_owed(), shop.provider.list_ids()) == ([900] * 7, [*range(1, 8)])


@pytest.mark.parametrize("point", ["before_commit", "after_commit"])
def test_killed_sweep_handles_each_row_once(shop, point):
    shop.add_due(4)
    kill = shop.worker.fail(point, "kill_process", job_id=point)
    shop.sweep(job_id=point)
    shop.worker.until(lambda: kill.fired)
    shop.sweep()
    assert (shop.list_owed(), shop.provider.list_ids(), shop.list_letters()) == ([900] * 4, [1, 2, 3, 4], [])


def test_failing_rows_have_one_dead_letter_each_and_crowd_out_no_other(shop):
    shop.add_due(3, owed=FULL)  # a whole batch
    shop.add_due(1)
    shop.sweep()
    shop.add_due(1)
    shop.sweep()
    assert (shop.list_owed(), shop.provider.list_ids()) == ([FULL] * 3 + [900] * 2, [4, 5])
    assert shop.list_letters() == ["shop.tasks.renew exhausted"] * 3


def test_discarded_row_stays_parked_until_its_period_changes_or_its_mark_is_cleared(shop):
    shop.add_due(3, owed=FULL)
    shop.sweep()
    shop.sql("UPDATE subscriptions SET owed = 0")
    shop.discard_and_let_a_week_pass()
    shop.sweep()
    assert (shop.list_owed(), shop.list_letters()) == ([0, 0, 0], [])
    shop.sql("UPDATE subscriptions SET renews_on = renews_on + 1 WHERE id = 1")
    shop.sql("UPDATE subscriptions SET sent_for = NULL WHERE id = 2")
    shop.sweep()
    assert (shop.list_owed(), shop.provider.list_ids()) == ([900, 900, 0], [1, 2])


def test_row_is_handled_once_in_each_period(shop):
    shop.add_due(1)
    for owed in (900, 1800):
        shop.sweep()
        shop.sweep()
        assert shop.list_owed() == [owed]
        shop.sql("UPDATE subscriptions SET renews_on = renews_on - 29")
    assert len({period for _, period, _ in shop.provider.requests}) == len(shop.provider.requests) == 2


def test_row_that_stops_being_due_is_skipped_until_it_is_due_again(shop):
    shop.add_due(2)
    shop.sql(CANCEL_WITH_MARK)
    shop.sweep()
    shop.sql("DROP FUNCTION cancel CASCADE")
    assert (shop.list_owed(), shop.sql("SELECT sent_for FROM subscriptions")) == ([900, 0], [None, None])
    shop.sql("UPDATE subscriptions SET is_active = true")
    shop.sweep()
    assert (shop.list_owed(), shop.provider.list_ids()) == ([900, 900], [1, 2])


def test_pending_rows_are_sent_until_their_state_changes_and_crowd_out_no_other(shop):
    shop.add_due(3, has_card=False)  # a whole batch
    shop.add_due(1)
    shop.sweep()
    assert shop.list_owed() == [0, 0, 0, 900]
    shop.sql("UPDATE subscriptions SET has_card = true WHERE id = 2")
    shop.sweep()
    assert (shop.list_owed(), shop.provider.list_ids(), shop.list_letters()) == ([0, 900, 0, 900], [2, 4], [])


def test_invoice_whose_response_is_lost_is_repeated_with_its_key(shop):
    shop.add_due(1)
    shop.provider.failures = 1
    shop.sweep()
    first, second = shop.provider.requests
    assert first == second
    assert first[2] is not None
    assert (shop.list_owed(), shop.list_letters()) == ([900], [])


def test_invoice_without_a_key_is_never_repeated(shop):
    shop.add_due(2)
    shop.provider.failures = 1
    shop.sweep("keyless_tasks")
    assert shop.list_letters() == ["shop.keyless_mail.send_invoice outcome_unknown"]
    shop.discard_and_let_a_week_pass()
    shop.sweep("keyless_tasks")
    assert (shop.list_owed(), shop.provider.list_ids()) == ([900, 900], [1, 2])


@pytest.mark.timeout(2700)  # its 20,000 jobs take up to a quarter of an hour on a busy machine
@pytest.mark.parametrize("variant", VARIANTS)
def test_one_sweep_handles_10000_rows(variant, tmp_path, database, redis_url):
    with open_shop(variant, tmp_path, database, redis_url) as shop:
        shop.add_due(10_000)
        shop.sweep(seconds=2400)
        assert (shop.list_owed(), shop.list_letters()) == ([900] * 10_000, [])
        assert shop.provider.list_ids() == [*range(1, 10_001)]


@pytest.mark.process
@pytest.mark.parametrize(
    ("variant", "module"),
    [("sqlalchemy", "tasks"), ("django", "tasks"), ("django_async", "keyless_tasks")],
    ids=["sqlalchemy", "django", "django_async"],
)
def test_sweep_passes_its_rehearsal(variant, module, tmp_path, database, redis_url):
    environment = os.environ | save_project(variant, tmp_path, database, redis_url)
    (tmp_path / "pytest.ini").write_text("[pytest]\nharness_app = shop.celery:app\n")
    (tmp_path / "conftest.py").write_text(*get_examples("conftest.py"))
    on_sqlalchemy, on_django = get_examples("test_sweep.py")
    test = on_django if variant.startswith("django") else on_sqlalchemy
    (tmp_path / "test_sweep.py").write_text(test.replace("shop.tasks", f"shop.{module}"))
    done = run_tests("test_sweep.py", environment, tmp_path)
    assert "1 passed" in done.stdout, done.stdout + done.stderr
    [verdict] = re.findall(r"sweep (survived|was NOT VERIFIED)", done.stdout)
    assert verdict == ("survived" if module == "tasks" else "was NOT VERIFIED")
    assert "faults in" not in done.stdout  # no sent job was left out


def test_way_to_a_rehearsed_sweep_takes_at_most_4000_words():
    pages = [ROOT / "README.md", DOCS / "howto" / "from-plain-celery.md", PAGE]
    texts = [page.read_text(encoding="utf-8") for page in pages]
    assert all(f"{following.name})" in text for text, following in zip(texts, pages[1:], strict=False))
    assert sum(len(text.split()) for text in texts) <= 4000
