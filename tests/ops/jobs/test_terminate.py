"""`cancel --terminate` frees a hung job on a real worker."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from harness.ops.jobs import remote
from harness.worker.stopping.termination import GRACE
from tests.ops.jobs.hanging import open_site
from tests.ops.jobs.terminating import is_alive
from tests.rigs.workers import until

PATIENT = ("-I", "tests.rigs.apps.patient_bundles")


@pytest.fixture(scope="module")
def site(servers, tmp_path_factory):
    database = servers.databases().make()
    with open_site(servers.redis_url(), database, tmp_path_factory.mktemp("hanging"), concurrency=2) as made:
        yield made
    servers.databases().drop(database)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "how", "reason", "last_signal"),
    [
        ("atomic", "sleep", "revoked", None),
        ("atomic", "c", "revoked", "KILL"),
        ("own_commits", "deaf", "revoked", "KILL"),
        ("watched", "stubborn", "revoked", "KILL"),
        ("external", "c", "outcome_unknown", "KILL"),
    ],
)
def test_terminated_job_is_a_dead_letter_and_frees_its_slot_after_exit(site, task, how, reason, last_signal):
    job_id = site.start(task, how)
    pid, waiter = site.wait_for_pid(job_id), site.send("own_commits", "sleep")
    until(lambda: f"held by job {job_id}" in site.shell("job", waiter, code=None).stdout, 60, "the holder is named")
    assert f"held by {job_id}" in site.shell("limits").stdout
    assert f" on billing{id(site.worker)}@test" in site.shell("job", job_id).stdout

    with ThreadPoolExecutor(1) as operator:
        answer = operator.submit(site.terminate, job_id)
        site.wait_for_pid(waiter)
        assert not is_alive(pid)
    site.release(waiter)
    assert answer.result() == "terminated"
    letter = site.state.letter(job_id)
    assert (letter.reason, site.state.effects(job_id)) == (reason, 0)
    assert letter.error_message.startswith(f"by ann: stuck; terminated while it ran (signal {last_signal or ''}")
    assert ("may have taken effect" in letter.error_message) == (task == "external")
    assert (site.folder / f"{job_id}.cleaned").exists() == (how == "sleep")
    audited = "SELECT actor, reason FROM core.audit_log WHERE job_id = :id AND action = 'terminated'"
    assert site.state.sql(audited, id=job_id) == [("ann", "stuck")]
    site.wait_until_done(waiter)


@pytest.mark.parametrize(("task", "reason"), [("atomic", "revoked"), ("external", "outcome_unknown")])
def test_job_that_waits_for_postgresql_frees_its_slot(site, task, reason):
    site.release(job_id := site.start(task, "sql"))
    sleeping = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'"
    until(lambda: site.state.sql(sleeping))
    assert site.terminate(job_id) == "terminated"
    assert (site.state.letter(job_id).reason, site.state.inbox(job_id)) == (reason, None)
    until(lambda: not site.state.sql(sleeping), 30, "PostgreSQL has ended the statement")
    site.wait_until_done(site.send("own_commits"))


def test_application_terminates_a_job_that_it_has_cancelled_before(site):
    job_id, harness = site.start("watched"), site.shell.harness
    assert harness.cancel(job_id) == "cancelled"
    assert harness.cancel(job_id, tenant="globex", terminate=True) is None
    assert harness.cancel(job_id, terminate=True) == "terminated"
    assert site.state.letter(job_id).reason == "revoked"


def test_terminated_default_job_can_be_replayed(site):
    job_id = site.start("default")
    assert site.terminate(job_id) == "terminated"
    site.release(job_id)
    site.shell("dead-letters", "replay", site.state.letter(job_id).id, "--no-effect", "--note", "checked")
    site.wait_for_pid(job_id)
    site.release(job_id)
    site.wait_until_done(job_id)
    assert site.state.effects(job_id) == 1


def test_committed_job_is_too_late_and_keeps_its_process(site):
    job_id = site.start("committed")
    assert site.terminate(job_id, code=4) == "too_late"
    assert is_alive(site.wait_for_pid(job_id))
    site.release(job_id)


def test_finished_job_shows_its_masked_result(site):
    site.wait_until_done(job_id := site.send("watched"))
    shown = site.shell("job", job_id).stdout
    assert '"file": "orders.csv"' in shown
    assert "hunter2" not in shown + site.shell("job", job_id, "--json").stdout
    assert site.shell.json("job", job_id, "--reveal")[0]["result"]["api_token"] == "hunter2"
    audited = "SELECT DISTINCT action FROM core.audit_log WHERE details -> 'job_ids' ? :id ORDER BY 1"
    assert site.state.sql(audited, id=job_id) == [("revealed",), ("viewed",)]


def test_tracked_task_that_ignores_sigterm_is_killed(site):
    job_id = site.start("tracked", "deaf")
    site.wait_until_listed(job_id)
    assert site.terminate(job_id) == "terminated"
    until(lambda: not is_alive(site.wait_for_pid(job_id)), 60, "SIGKILL")
    assert site.state.letter(job_id) is None


def test_other_service_cannot_terminate_a_job_with_its_id(site):
    job_id = site.start("default")
    arguments = {"service": "shipping", "job_id": job_id, "task": "default"}
    [reply] = site.shell.app.control.broadcast("harness_terminate", arguments, reply=True, timeout=60, limit=1)
    assert [*reply.values()] == [[]]
    site.release(job_id)
    site.wait_until_done(job_id)


@pytest.mark.slow
def test_next_job_of_a_process_that_outlived_sigterm_is_unharmed(broker_url, database, tmp_path):
    with open_site(broker_url, database, tmp_path, concurrency=1, harness_bundle=1) as site:
        first = site.start("default", "deaf")
        second, pid = site.send("default", "sleep"), site.wait_for_pid(first)
        name = f"billing{id(site.worker)}@test"
        assert remote.send(site.shell.harness, "harness_terminate", [name], 60, job_id=first, task="default")[name]
        site.release(first)
        if site.wait_for_pid(second) != pid:
            pytest.skip("The first job did not finish within the grace period.")
        with pytest.raises(psutil.TimeoutExpired):
            psutil.Process(pid).wait(GRACE + 1)
        assert site.terminate(first, code=4) == "too_late"

        # Its own crash is not mistaken for the termination.
        site.release(second)
        site.wait_until_done(second)
        third = site.start("default")
        os.kill(pid, signal.SIGKILL)
        until(lambda: site.state.fence(third) == "waiting" or site.state.letter(third), 60, "the crash is recorded")
        assert (letter := site.state.letter(third)) is None or letter.reason == "crashed"


@pytest.mark.slow
@pytest.mark.parametrize("task", ["default", "together"])
def test_bundled_neighbours_run_once(redis_url, database, tmp_path, task):
    with open_site(redis_url, database, tmp_path, *PATIENT, concurrency=1, worker_prefetch_multiplier=16) as site:
        site.wait_until_done(site.send(task))
        blocker = site.start("default")
        ids = [site.send(task, "c" if number == 2 else "no") for number in range(6)]
        until(lambda: site.worker.has_logged(f"[{ids[-1]}] received"))
        site.release(blocker)
        site.wait_for_pid(hung := ids.pop(2))
        site.wait_until_listed(hung)
        assert site.terminate(hung) == "terminated"
        site.wait_until_done(*ids)
        assert [site.state.effects(each) for each in (hung, *ids)] == [0, 1, 1, 1, 1, 1]
        assert [letter.job_id for letter in site.state.letters()] == [hung]
