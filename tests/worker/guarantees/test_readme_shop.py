"""An order is charged, audited and shipped once, with the README's configuration and on a real worker.

The carrier fails once for each order, after `once()`, and the session outlives that attempt.
"""

import subprocess
import sys

import pytest

from tests.rigs.forked import celery
from tests.rigs.workers import ROOT, ForkedWorker, until

ORDERS = 40
COMPLETE = ["audited charge", "audited parcel", "charge", "parcel"]


class Shop(ForkedWorker):
    app = "tests.rigs.apps.readme_shop"

    def serve(self, *arguments):
        subprocess.run([sys.executable, "-m", self.app, *arguments], cwd=ROOT, env=self.environment, check=True)

    def command(self, *arguments):
        done = celery(["-A", self.app, *arguments], self.environment, ROOT)
        assert done.returncode == 0, done.stderr
        return " ".join(done.stdout.split())


@pytest.fixture
def shop(database, state, tmp_path):
    made = Shop("harness://", database, tmp_path / "worker.log", concurrency=1)
    made.environment["DATABASE_URL"] = made.environment.pop("HARNESS_DATABASE_URL")
    yield made.start()
    made.end()


def count_done(state):
    return len(state.sql("SELECT FROM core.processed_jobs WHERE state = 'done'"))


def read_notes(state, order):
    return sorted(row.note for row in state.sql("SELECT note FROM ledger WHERE job_id = :order", order=order))


def test_first_orders_of_a_web_process_are_each_completed_once(shop, state):
    shop.serve("together", str(ORDERS))
    until(lambda: count_done(state) == 2 * ORDERS, 120)
    assert [read_notes(state, f"order-{number}") for number in range(ORDERS)] == [COMPLETE] * ORDERS
    assert state.letters() == []


def test_following_the_advice_for_a_lost_result_completes_the_order_once(shop, state):
    shop.serve("dying", "order-1")
    [letter] = until(state.letters, 120)
    assert letter.error_type == "ResultLost"
    advice = shop.command("harness", "dead-letters", "show", str(letter.id))
    assert ("Send only the remaining steps" in advice, "new ID" in advice) == (True, False)
    shop.command("call", "ship", "--args", '["order-1"]')
    until(lambda: count_done(state) == 2, 120)
    assert read_notes(state, "order-1") == COMPLETE
