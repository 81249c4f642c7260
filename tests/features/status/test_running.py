"""Watching and cancelling jobs on a worker, in the cases that do not depend on the adapter."""

import os
import signal

import pytest
from sqlalchemy import text

from tests.campaigns.cancellation.race import race
from tests.features.status.site import open_site
from tests.rigs.workers import until


@pytest.fixture(scope="module")
def site(servers, tmp_path_factory):
    with open_site(servers, tmp_path_factory.mktemp("status"), "factory-psycopg2") as opened:
        for name in ("without_status", "external", "blocks_its_key"):

            @opened.harness.job(name=name, shared=False)
            def job() -> None: ...

        yield opened


@pytest.mark.slow
def test_cancellations_around_the_commit_give_true_answers(site):
    answers = race(site, 40)
    assert set(answers) == {("cancelled", 0), ("too_late", 1)}


@pytest.mark.parametrize("task", ["swallows_cancelled", "fails_later", "dies"])
def test_cancelled_job_ends_as_cancelled_whatever_its_handler_does(site, task):
    with site.running(task) as job_id:
        assert [site.harness.cancel(job_id, actor="ada", reason="no") for _ in range(2)] == ["cancelled"] * 2
    assert (site.wait(job_id).attempts, site.notes(job_id)) == (1, [])
    letter = site.state.letter(job_id)
    assert (letter.reason, letter.error_type, letter.error_message) == ("revoked", "Cancelled", "by ada: no")
    actions = site.state.sql("SELECT action FROM core.audit_log WHERE job_id = :id ORDER BY id", id=job_id)
    assert actions == [("cancelled",), ("dead_lettered",)]


def test_failed_job_shows_its_error(site):
    found = site.wait(site.send("fails_later"))
    assert (found.state, found.error, found.attempts) == ("failed", "ValueError: boom", 3)
    assert site.harness.cancel(found.job_id) == "too_late"


def test_other_tenant_can_neither_see_nor_cancel_a_running_job(site):
    with site.running("reports", tenant="acme") as job_id:
        assert site.harness.status(job_id, tenant="other") is None
        assert site.harness.cancel(job_id, tenant="other") is None
    assert site.wait(job_id).state == "done"


def test_job_is_done_at_its_early_commit_and_gets_its_result_later(site):
    with site.running("commits_early") as job_id:
        assert (site.harness.status(job_id).state, site.harness.cancel(job_id)) == ("done", "too_late")
    until(lambda: site.harness.status(job_id).result == "late")


def test_last_of_many_reports_from_a_thread_is_stored(site):
    with site.running("reports_often") as job_id:
        until(lambda: site.harness.status(job_id).progress.done == 5000)


def test_cancellation_is_noticed_after_the_idle_connection_was_closed(site):
    with site.running("reconnects") as job_id:
        assert site.harness.cancel(job_id) == "requested"
        site.state.sql(
            "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity "
            "WHERE datname = current_database() AND state = 'idle'"
        )
    assert site.wait(job_id).state == "cancelled"


def test_cancelled_running_job_does_not_block_its_ordering_key(site):
    harness = site.harness
    with site.state.engine.connect().execution_options(isolation_level="READ COMMITTED") as connection:
        connection.execute(text("SELECT pg_advisory_xact_lock(hashtext('first'))"))
        with harness.database.begin() as session:
            for job_id in ("first", "second"):
                harness.enqueue(session, harness.app.tasks["blocks_its_key"], job_id=job_id, ordering_key="k")
        until(lambda: harness.status("first").state == "running", 60)
        assert (harness.status("second").state, harness.cancel("first")) == ("waiting", "cancelled")
    assert [site.wait(job_id).state for job_id in ("first", "second")] == ["cancelled", "done"]


def test_cancellations_pass_a_slot_on(site):
    with site.running("limited") as running:
        cancelled, last = site.send("limited"), site.send("limited")
        for job_id in (cancelled, last):
            until(lambda: "exports" in str(getattr(site.harness.status(job_id), "waiting_for", "")), 60)  # noqa: B023
        assert [site.harness.cancel(job_id) for job_id in (cancelled, running)] == ["cancelled"] * 2
    ended = [(site.wait(job_id).state, site.notes(job_id)) for job_id in (running, cancelled, last)]
    assert ended == [("cancelled", []), ("cancelled", []), ("done", ["a"])]


def test_cancelling_a_running_unique_job_spares_those_merged_behind_it(site):
    with site.running("unique") as running:
        merged = site.send("unique")
        until(lambda: site.harness.status(merged), 60)
        survivor = site.send("unique")
        until(lambda: site.harness.status(merged).merged_into == survivor, 60)
        assert (site.harness.status(merged).state, site.harness.cancel(running)) == ("waiting", "cancelled")
    assert (site.wait(running).state, site.wait(survivor).state) == ("cancelled", "done")
    assert (site.harness.status(merged).result, site.harness.cancel(merged)) == (survivor, "too_late")


def test_job_that_was_asked_to_stop_is_not_rerun_after_a_kill(site):
    with site.running("hangs") as job_id:
        assert site.harness.cancel(job_id) == "requested"
        os.kill(int(site.notes(job_id)[0]), signal.SIGKILL)
        assert (site.wait(job_id).state, len(site.notes(job_id))) == ("cancelled", 1)


def test_job_succeeds_although_its_progress_cannot_be_stored(site):
    site.state.sql("ALTER TABLE core.job_progress ADD CONSTRAINT broken CHECK (done IS NULL) NOT VALID")
    try:
        found = site.wait(site.send("reports"))
    finally:
        site.state.sql("ALTER TABLE core.job_progress DROP CONSTRAINT broken")
    assert (found.state, found.progress) == ("done", None)


def test_status_leaves_the_claim_of_an_external_job_alone(site):
    with site.running("external") as job_id:
        due, lease = site.state.inbox(job_id).available_at, "SELECT expires_at FROM core.holders WHERE job_id = :id"
        first = site.state.sql(lease, id=job_id)
        until(lambda: site.state.sql(lease, id=job_id) != first, 60, "a renewal")
        assert site.state.inbox(job_id).available_at == due
    assert site.wait(job_id).state == "done"


def test_external_job_is_only_asked_to_stop(site):
    with site.running("external") as job_id:
        assert (site.harness.status(job_id).state, site.harness.cancel(job_id)) == ("running", "requested")
    assert (site.wait(job_id).result, site.notes(job_id)) == ("charged", ["a"])


@pytest.mark.parametrize(("job_id", "state"), [("checks", "cancelled"), ("fails", "cancelled"), ("ignores", "done")])
def test_job_without_status_is_only_asked_to_stop(site, job_id, state):
    with site.running("without_status", job_id=job_id):
        assert site.harness.status(job_id) is None
        assert site.harness.cancel(job_id) == "requested"
    found = site.wait(job_id)
    assert (found.state, found.attempts) == (state, 1)


def test_job_without_status_writes_only_its_fence(site):
    job_id = site.wait(site.send("without_status", task_id="checks-only")).job_id
    for table in ("job_progress", "job_outcomes", "holders"):
        assert site.state.sql(f"SELECT FROM core.{table} WHERE job_id = :id", id=job_id) == []


def test_cancelled_waiting_job_calls_its_errback(site):
    job_id = site.send("reports", countdown=3600, link_error=site.harness.app.signature("errback"))
    assert until(lambda: site.harness.status(job_id)).waiting_for == "schedule"
    assert site.harness.cancel(job_id) == "cancelled"
    assert until(lambda: site.notes(job_id)) == ["errback"]


def test_job_of_a_frozen_worker_is_not_shown_as_running(site):
    with site.running("reports") as job_id:
        os.killpg(site.process.pid, signal.SIGSTOP)
        try:
            until(lambda: site.harness.status(job_id).state == "waiting")
            assert site.harness.cancel(job_id) == "cancelled"
        finally:
            os.killpg(site.process.pid, signal.SIGCONT)
    assert (site.wait(job_id).state, site.notes(job_id)) == ("cancelled", [])
