"""What a worker does in its first seconds, with the README's setup."""

import json
import re
import sys

import pytest

from tests.rigs.forked import celery
from tests.rigs.specification import Shop, sender
from tests.rigs.workers import ROOT, until

__all__ = ["sender"]


class StartingShop(Shop):
    app = "tests.worker.starting_app"


@pytest.fixture
def broker_url(servers):
    return "harness://"


@pytest.fixture
def worker(broker_url, database, state, tmp_path):
    options = ["--beat", f"--schedule={tmp_path / 'schedule'}"]
    shop = StartingShop(broker_url, database, tmp_path / "worker.log", options=options)
    shop.environment |= {"TEST_SETUP": "sessions", "DATABASE_URL": shop.environment.pop("HARNESS_DATABASE_URL")}
    yield shop.start()
    shop.end()


def run(worker, *arguments):
    return celery(["-A", Shop.app, "harness", *arguments], worker.environment, ROOT)


@pytest.mark.skipif(sys.platform != "linux", reason="it counts the threads in /proc")
def test_worker_forks_before_it_starts_any_thread(worker):
    counts = re.findall(r"forking with (\d+) threads", worker.text())
    assert counts == ["1"] * 4  # the watch, beat and two pool processes


def test_replay_knows_at_once_that_the_worker_reads_its_queue(worker, sender, state):
    sender.send_task("pay", ["A"], task_id="order-1")
    replayed = run(worker, "dead-letters", "replay", str(until(lambda: state.letter("order-1")).id))
    assert replayed.returncode == 0, replayed.stderr
    assert "No worker" not in replayed.stdout + replayed.stderr


def test_check_notes_an_unread_queue_at_once(worker, sender):
    sender.send_task("credit", [50], queue="billing")
    findings = json.loads(run(worker, "check", "--strict", "--json").stdout)["findings"]
    [note] = [each for each in findings if "billing" in each["what"]]
    assert note["verdict"] == "ok"
    assert note["what"].startswith("No worker reads the queue 'billing', which has 1 due message.")
