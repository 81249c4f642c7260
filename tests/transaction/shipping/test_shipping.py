"""The six parts, and the forms that the manual teaches, hold however the application is shipped."""

import py_compile
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from zipfile import ZipFile

import pytest

from tests import test_specification as specification
from tests.rigs.forked import Forked
from tests.rigs.workers import ForkedWorker, State, client, until

pytestmark = pytest.mark.slow

SOURCE = Path(__file__).with_name("app.py").read_text()
WHEEL = {
    "shipped/__init__.py": "",
    "shipped/jobs.py": SOURCE,
    "shipped-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: shipped\nVersion: 1\n",
    "shipped-1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    "shipped-1.dist-info/RECORD": "",
}


class ShippedWorker(ForkedWorker):
    app = "shipped.jobs"

    def _process(self, arguments):
        return Forked(arguments, self.log.parent, self.environment, self.log)


def ship(form, folder):
    """Return the folder that has the application in this form."""
    wheel = folder / "shipped-1-py3-none-any.whl"
    with ZipFile(wheel, "w") as archive:
        for name, content in WHEEL.items():
            archive.writestr(name, content)
        archive.extractall(checkout := folder / "checkout")
    if form == "wheel":
        install = ["pip", "install", "--quiet", "--no-index", "--target", folder / "site-packages", wheel]
        subprocess.run([sys.executable, "-m", *install], check=True)
        return folder / "site-packages"
    if form == "bytecode":
        for source in list(checkout.rglob("*.py")):
            py_compile.compile(source, source.with_suffix(".pyc"), doraise=True)
            source.unlink()
    return checkout


@pytest.fixture(scope="module", params=["checkout", "wheel", "bytecode", "edited"])
def worker(request, servers, tmp_path_factory):
    folder = ship(request.param, tmp_path_factory.mktemp("shipping"))
    database = servers.databases().make()
    started = ShippedWorker(servers.redis_url(), database, folder / "worker.log", concurrency=1).start()
    if request.param == "edited":
        (folder / "shipped/jobs.py").write_text("\n\n" + SOURCE)
    yield started
    started.end()
    servers.databases().drop(database)


@pytest.fixture(scope="module")
def beat(worker):
    process = Forked(["-A", worker.app, "beat"], worker.log.parent, worker.environment, worker.log.with_stem("beat"))
    yield
    process.kill()
    process.wait()


@pytest.fixture
def sender(worker):
    with client(worker.environment["BROKER_URL"]) as app:
        yield app


@pytest.fixture
def state(worker):
    with closing(State(worker.environment["HARNESS_DATABASE_URL"])) as made:
        for table in ("core.inbox", "core.dead_letters", "core.processed_jobs", "ledger"):
            made.sql(f"DELETE FROM {table}")
        yield made


def read_notes(state):
    return [row.note for row in state.sql("SELECT note FROM ledger WHERE note IS NOT NULL ORDER BY id")]


@pytest.mark.parametrize("task", ["reraises_cancellation", "reraises_limit", "raises_invalid_payload"])
def test_failed_attempt_is_rolled_back_and_retried(sender, state, task):
    sender.send_task(task, task_id=task)
    until(lambda: state.settled(task) or getattr(state.inbox(task), "failures", None))
    assert (state.settled(task), state.effects(task)) == (False, 0)


@pytest.mark.parametrize(
    ("task", "notes"),
    [
        ("awaits_tasks", ["task", "handler"]),
        ("opens_client", ["reply"]),
        ("shares_client", ["reply"]),
        ("catches_limit", ["cleaned up", "caught"]),
        ("holds_connection", ["acme"]),
    ],
)
def test_documented_form_holds_in_consecutive_jobs(worker, sender, state, task, notes):
    ids = [sender.send_task(task).id for _ in range(2)]
    until(lambda: all(map(state.settled, ids)))
    assert read_notes(state) == notes * 2
    assert "asyncio task" not in worker.text()


def test_callbacks_see_the_thread_local_of_their_own_commit(sender, state):
    sender.send_task("switches_tenants")
    until(lambda: len(read_notes(state)) == 3)
    assert sorted(read_notes(state)) == ["a", "b", "c"]


@pytest.mark.parametrize("how", ["another object's attribute", "context manager", "generator", "finally", "default"])
def test_thread_local_is_restored_although_a_helper_assigns_its_name(sender, state, how):
    sender.send_task("borrows_tenants", [how])
    until(lambda: len(read_notes(state)) == 3)
    assert (sorted(read_notes(state)), state.letters()) == (["a", "b", "c"], [])


@pytest.mark.parametrize("task", ["drains_buffer", "passes_tenants"])
def test_helper_may_replace_a_thread_local(worker, sender, state, task):
    job_id = sender.send_task(task).id
    until(lambda: f"completed job_id={job_id}" in worker.text())
    last_id = sender.send_task("announce", [None]).id  # the one process runs it after whatever the job has sent
    until(lambda: state.settled(last_id) and len(read_notes(state)) >= 3)
    assert (sorted(read_notes(state)), state.letters()) == (["a", "b", "c"], [])


def test_thread_local_that_a_callback_resets_is_kept(sender, state):
    sender.send_task("flushes_usage", [True])
    until(lambda: len(read_notes(state)) == 3)
    assert (sum(map(int, read_notes(state))), state.letters()) == (30, [])


def test_thread_local_that_an_indirect_helper_resets_leaves_a_dead_letter(sender, state):
    job_id = sender.send_task("flushes_usage", [False]).id
    until(lambda: len(read_notes(state)) == 3)
    assert "the thread-local attribute 'usage'" in until(lambda: state.letter(f"{job_id}#after-commit")).error_message


test_fence = specification.test_duplicates_write_once
test_poison = specification.test_poison_payload_is_not_retried
test_backoff_and_dead_letter = specification.test_failure_gets_five_tries_with_backoff_and_then_a_dead_letter
test_replay = specification.test_management_task_replays_under_the_same_id
test_sweep = specification.test_beat_replays_a_job_that_can_succeed
test_cleanup = specification.test_beat_prunes_expired_ids_but_no_open_dead_letter
