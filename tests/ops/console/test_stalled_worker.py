"""Through a freeze, a recovery, a kill and a redelivery, every surface agrees with a ledger that the tasks write."""

import html
import json
import os
import re
import signal
from contextlib import ExitStack
from uuid import uuid4

import pytest
from starlette.testclient import TestClient

from harness.ops.access.identity import HIGHEST, Permission
from harness.ops.access.queries import Tokens
from harness.ops.console.app import create_app as create_console
from harness.ops.lost_runs import list_reaping_routines
from tests.ops.console.stalling_app import create_app
from tests.rigs import forked
from tests.rigs.workers import ROOT, ForkedWorker, State, until

pytestmark = pytest.mark.slow
APP = "tests.ops.console.stalling_app"
#: Words of a task's page, and of the first line of `harness job`, for each status.
WORDS = {
    "running": ("It is running on {worker}", "running on {worker}"),
    "scheduled": ("It is scheduled on {worker}", "scheduled on {worker}"),
    "dead": ("Dead-lettered Its worker stopped reporting", "WorkerVanished"),
    "completed": ("[Cc]ompleted (Started|Its worker reported|Attempt 1 ended)", ": (done|completed)$"),
}
LAST_REPORTED = ("last reported on {worker} at ",) * 2


def to_text(markup):
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", markup)).split())


class Shop:
    def __init__(self, stack, broker, database, folder, history):
        self.stack, self.broker, self.database, self.folder, self.history = stack, broker, database, folder, history
        (folder / "ledger").touch()
        self.harness = create_app(broker, database, folder, history)
        self.state = State(database)
        console = create_console(self.harness)
        with self.harness.database.begin() as session:
            rights = {"permissions": tuple(Permission), "tenants": None, "clearance": HIGHEST}
            token = self.harness.store.get(Tokens).create(session, "shop", "ann", **rights)
        for close in (self.harness.app.close, self.harness.close, self.state.close):
            stack.callback(close)
        stack.callback(console.state.access.database.dispose)
        self.client = TestClient(console, base_url="http://localhost", headers={"Authorization": f"Bearer {token}"})
        stack.callback(self.client.close)
        #: The task and the order of each ID that was sent.
        self.sent = {}
        self.silent = set()
        self.presumed_lost = set()

    def start(self, name):
        environment = {"FOLDER": str(self.folder), "HISTORY": self.history or ""}
        self.worker = ForkedWorker(
            self.broker, self.database, self.folder / name, options=["-n", name], environment=environment
        )
        self.worker.app, self.worker.concurrency, self.name = APP, 3, name
        self.stack.callback(self.worker.kill)
        self.worker.start()

    def send(self, task, order_id, **options):
        job_id = self.harness.app.tasks[f"shop.{task}"].apply_async((order_id,), task_id=str(uuid4()), **options).id
        self.sent[job_id] = (task, order_id)
        return job_id

    def silence(self, signum):
        """Stop or kill the worker, and age its report instead of waiting for that."""
        os.killpg(self.worker.process.pid, signum)
        self.silent.add(self.name)
        until(lambda: not self.state.sql("SELECT FROM core.tracked_runs WHERE leased_until > now()"))
        self.state.sql("UPDATE core.workers SET seen_at = seen_at - interval '45 s'")

    def reap(self, job_id):
        [routine] = list_reaping_routines(self.harness)
        until(lambda: routine.run(self.harness) or self.state.letter(job_id))
        self.presumed_lost.add(job_id)

    def read_ledger(self):
        return [json.loads(line) for line in (self.folder / "ledger").read_text().split("\n")[:-1]]

    def wait_for(self, event, *job_ids):
        until(lambda: all([job_id, event, self.name] in self.read_ledger() for job_id in job_ids), 90, event)

    def read_truth(self):
        """Return the status and the worker of each ID, according to the ledger."""
        truth = dict.fromkeys(self.sent, ("scheduled", self.name))
        for job_id, event, worker in self.read_ledger():
            truth[job_id] = ("running" if event == "started" else "completed", worker)
        return truth | {job_id: ("dead", truth[job_id][1]) for job_id in self.presumed_lost}

    def command(self, *words):
        return forked.celery(["-A", APP, "harness", *words], self.worker.environment, ROOT).stdout

    def read(self, path):
        return to_text(self.client.get(path).text)

    def read_counts(self):
        """Return the completed and failed runs that are counted by task, and those by queue."""
        query = "SELECT sum(completed), sum(failed) FROM core.{}_counts"
        return [tuple(self.state.sql(query.format(subject))[0]) for subject in ("task", "queue")]

    def read_lists(self):
        """Return the rows of the lists by ID, as their tab and whether they say that they are a last report."""
        rows = {}
        for state in ("running", "scheduled"):
            for row in map(to_text, re.findall("<tr.*?</tr>", self.client.get(f"/jobs?state={state}").text, re.S)):
                for job_id, (_, order_id) in self.sent.items():
                    if job_id in row and (f"order_id={order_id}" in row) == bool(self.history):
                        rows[job_id] = (state, "last reported on" in row)
        return rows

    def assert_surfaces_agree(self):
        truth = self.read_truth()
        listed = {
            job_id: (status, worker in self.silent)
            for job_id, (status, worker) in truth.items()
            if status in ("running", "scheduled")
        }
        statuses = [status for status, _ in truth.values()]
        counts = f"Running {statuses.count('running')} Queued 0 Retrying 0 Scheduled {statuses.count('scheduled')} "

        def read_statuses():
            return [self.client.get(f"/api/v1/jobs/{job_id}").json()[0]["status"] for job_id in truth]

        def is_settled():
            return self.read_lists() == listed and counts in self.read("/jobs") and read_statuses() == statuses

        try:
            until(is_settled, 60)
        except AssertionError:
            pytest.fail(f"{truth}\n{self.read_lists()}\n{self.read('/jobs')}\n{read_statuses()}")
        running = {job_id: is_last for job_id, (status, is_last) in listed.items() if status == "running"}
        printed = json.loads(self.command("status", "--json"))
        for found in (self.client.get("/api/v1/running?with_silent=true").json(), printed["with_silent"]["running"]):
            assert {run["job_id"]: bool(run["last_reported_at"]) for run in found} == running
        scheduled = {"tasks": statuses.count("scheduled"), "is_exact": True}
        assert printed["with_silent"]["in_workers"]["scheduled"] == scheduled
        # A script that waits for these to empty must not wait for a dead worker.
        for found in (self.client.get("/api/v1/running").json(), printed["running"]):
            assert all(run["is_leased"] or not running[run["job_id"]] for run in found)
        if self.name in self.silent:
            assert printed["in_workers"]["scheduled"] == {"tasks": 0, "is_exact": False}
        assert {job_id for job_id in truth if job_id in self.read("/workers")} == running.keys()
        for job_id, (status, worker) in truth.items():
            on_page, in_command = LAST_REPORTED if job_id in listed and worker in self.silent else WORDS[status]
            page, output = self.read(f"/jobs?id={job_id}"), self.command("job", job_id)
            assert re.search(on_page.format(worker=worker), page)
            assert re.search(in_command.format(worker=worker), output.splitlines()[0])
            assert not re.search("[Rr]eplayed|[Rr]eplay published", page + output)
            assert ("View the dead letter" in page) == (status == "dead")
            assert json.loads(self.command("job", job_id, "--json"))[0]["status"] == status
            if job_id in listed:
                assert job_id in self.read(f"/jobs?id={job_id[:13]}")


@pytest.fixture(params=["ids", False], ids=["history", "no history"])
def shop(request, redis_url, database, tmp_path, monkeypatch):
    monkeypatch.setattr("harness.worker.reporting.queues.BROKER_TIMEOUT", 60)
    with ExitStack() as stack:
        yield Shop(stack, redis_url, database, tmp_path, request.param)


def test_surfaces_agree_with_the_ledger(shop):
    shop.start("celery@first")
    mail, charge = shop.send("mail", 1), shop.send("charge", 1)
    shop.send("mail", 9, countdown=3000)
    shop.wait_for("started", mail, charge)
    shop.assert_surfaces_agree()

    shop.silence(signal.SIGSTOP)
    shop.assert_surfaces_agree()
    shop.reap(mail)
    shop.assert_surfaces_agree()
    letter = f"/dead-letters/{shop.state.letter(mail).id}"
    assert "may only be stalled" in shop.read(letter)
    until(lambda: "Its worker stopped reporting" in shop.read("/causes"))

    os.killpg(shop.worker.process.pid, signal.SIGCONT)
    shop.silent.clear()
    shop.presumed_lost.clear()
    until(lambda: not shop.state.letter(mail))
    shop.assert_surfaces_agree()
    assert "Withdrawn" in shop.read(letter)
    until(lambda: shop.read_counts() == [(0, 0), (0, 0)])
    assert re.search("status +withdrawn", shop.command("dead-letters", "show", letter.rpartition("/")[2]))
    assert shop.client.post(f"/api/v1{letter}/replay").status_code == 409

    (shop.folder / "go-1").touch()
    shop.wait_for("finished", mail, charge)
    lost, redelivered = shop.send("mail", 2), shop.send("charge", 2)
    shop.wait_for("started", lost, redelivered)
    shop.assert_surfaces_agree()
    for text in (shop.read(f"/jobs?id={mail}"), shop.command("job", mail), shop.read(f"/api/v1/jobs/{mail}")):
        assert "It was presumed lost for a while" in text

    shop.silence(signal.SIGKILL)
    shop.assert_surfaces_agree()
    shop.reap(lost)
    shop.start("celery@second")
    shop.wait_for("started", redelivered)
    shop.assert_surfaces_agree()
    (shop.folder / "go-2").touch()
    shop.wait_for("finished", redelivered)
    shop.assert_surfaces_agree()

    answer = shop.client.post(f"/api/v1/dead-letters/{shop.state.letter(lost).id}/replay")
    assert (answer.status_code, "may only be stalled" in answer.json()["warning"]) == (202, True)


def stall_until_ended(shop, outcome):
    """Let a task end while the main process of its worker is frozen and presumed lost. Then thaw that process."""
    shop.start("celery@first")
    mail = shop.send("mail", 1, kwargs={"outcome": outcome})
    shop.wait_for("started", mail)
    until(lambda: shop.state.sql("SELECT FROM core.tracked_runs"))
    os.kill(shop.worker.process.pid, signal.SIGSTOP)
    shop.reap(mail)
    until(lambda: shop.read_counts() == [(0, 1), (0, 1)])
    (shop.folder / "go-1").touch()
    shop.wait_for("finished", mail)
    os.kill(shop.worker.process.pid, signal.SIGCONT)
    shop.presumed_lost.clear()
    return mail


@pytest.mark.parametrize("shop", ["ids"], indirect=True)
def test_task_that_succeeds_during_a_stall_is_completed_and_not_counted_as_failed(shop):
    mail = stall_until_ended(shop, "return")
    until(lambda: not shop.state.letter(mail))
    shop.assert_surfaces_agree()
    until(lambda: shop.read_counts() == [(1, 0), (1, 0)])


@pytest.mark.parametrize("shop", [False], indirect=True)
def test_task_that_fails_during_a_stall_is_still_failing_and_counted_once(shop):
    mail = stall_until_ended(shop, "raise")
    until(lambda: (letter := shop.state.letter(mail)) and letter.error_type == "KeyError")
    until(lambda: "KeyError" in shop.read("/causes"))
    assert "Still failing" in shop.read("/causes")
    shop.worker.terminate()  # its last report has its own count
    until(lambda: not shop.worker.alive, 60)
    assert shop.read_counts() == [(0, 1), (0, 1)]


def test_task_that_retries_during_a_stall_is_one_task_without_a_broker(database, tmp_path):
    with ExitStack() as stack:
        shop = Shop(stack, "harness://", database, tmp_path, False)
        mail = stall_until_ended(shop, "retry")
        until(lambda: not shop.state.letter(mail))

        def read_statuses():
            return [task["status"] for task in shop.client.get(f"/api/v1/jobs/{mail}").json()]

        until(lambda: read_statuses()[0] == "retrying")
        assert read_statuses() == ["retrying"]
