"""`before_start` can stop an attempt, but not by failing when it is repeated."""

import pytest
from sqlalchemy import make_url, text

from tests.rigs.apps.shop import run
from tests.rigs.servers import run_sql
from tests.rigs.workers import until
from tests.worker import before_start_app


@pytest.fixture(scope="module")
def shop(servers, tmp_path_factory):
    with run(before_start_app.define, servers, tmp_path_factory.mktemp("before_start")) as shop:
        with shop.sessions.begin() as session:
            session.execute(text("CREATE TABLE started (job_id text PRIMARY KEY)"))
        yield shop


def wait_for_notes(shop, job_id):
    until(lambda: "on_success" in shop.notes(job_id), 60)
    return shop.notes(job_id)


def wait_until_done(shop, job_id):
    until(lambda: shop.state.fence(job_id) == "done", 60)
    return shop.notes(job_id)


def test_retry_fails_the_attempt_without_calling_the_handler(shop):
    assert wait_for_notes(shop, shop.fails_once.delay().id) == ["attempt 2", "on_success"]


def test_permanent_error_leaves_a_dead_letter_without_calling_the_handler(shop):
    job_id = shop.forbidden.delay().id
    assert until(lambda: shop.state.letter(job_id), 60).error_message == "no such tenant"
    assert shop.notes(job_id) == []


def test_hook_that_cannot_run_twice_does_not_stop_a_retry(shop):
    job_id = shop.starts_once_and_fails.delay().id
    assert wait_until_done(shop, job_id) == ["attempt 2"]
    assert shop.worker.has_logged(f"before_start raised IntegrityError for job {job_id}")
    assert shop.worker.has_logged("raise harness.Permanent or call self.retry()")


def test_hook_that_cannot_run_twice_does_not_stop_a_job_that_has_waited(shop):
    with shop.state.block_handlers():
        jobs = [shop.starts_once_and_waits.delay().id for _ in range(2)]
        until(lambda: any(shop.worker.has_logged(f"deferred job_id={job_id}") for job_id in jobs), 60)
    assert [wait_until_done(shop, job_id)[0] for job_id in jobs] == ["attempt 1"] * 2


def test_session_in_which_the_hook_has_failed_is_removed_before_the_handler_runs(shop):
    job_id = shop.shares_session.delay().id
    assert wait_until_done(shop, job_id) == ["attempt 1"]
    assert shop.worker.has_logged(f"before_start raised IntegrityError for job {job_id} ({before_start_app.__file__}:")


def test_ignore_does_not_end_a_job_that_has_not_run(shop):
    """This is what a hook that skips duplicates does to a copy, which may reach the fence first."""
    job_id = shop.overtaken.delay().id
    assert wait_until_done(shop, job_id) == ["attempt 1"]
    assert shop.worker.has_logged(f"before_start raised Ignore for job {job_id}")


def test_handler_has_its_request_after_the_hook_has_failed(shop):
    job_id = shop.reads_request.delay().id
    assert wait_until_done(shop, job_id)[0] == job_id


def test_hook_that_rejects_a_duplicate_leaves_the_job_done(shop):
    job_id = shop.skips_finished.delay().id
    wait_for_notes(shop, job_id)
    shop.skips_finished.apply_async(task_id=job_id)
    shop.worker.wait_for_log(f"before_start raised Permanent('finished') for a duplicate of job {job_id}")
    assert (shop.state.fence(job_id), shop.state.letter(job_id)) == ("done", None)
    assert shop.notes(job_id) == ["attempt 1", "on_success"]


def test_session_with_a_row_from_before_the_job_gets_no_warning(shop):
    assert shop.wait_for_outcomes(shop.reads_row.delay().id, 1) == ["completed"]
    assert not shop.worker.has_logged("Job reads_row at")


def test_handler_has_what_the_failed_hook_left_on_its_request(shop):
    assert wait_until_done(shop, shop.reads_tenant.delay().id) == ["acme"]


def test_hook_that_catches_its_last_retry_lets_the_job_run(shop):
    assert wait_for_notes(shop, shop.waits_twice.delay("catch").id) == ["attempt 3", "on_success"]


@pytest.mark.parametrize(
    ("how", "error"), [("raise", "RetryCalled"), ("exc", "PermissionError"), ("replace", "LookupError")]
)
def test_last_retry_that_the_hook_does_not_swallow_stops_the_job(shop, how, error):
    job_id = shop.waits_twice.delay(how).id
    letter = until(lambda: shop.state.letter(job_id), 60)
    assert (letter.reason, letter.attempts, letter.error_type.rpartition(".")[2]) == ("exhausted", 3, error)
    assert shop.notes(job_id) == []


def test_error_during_an_outage_uses_no_attempt(shop, servers):
    server, name = servers.postgres_url(), make_url(shop.state.engine.url).database
    run_sql(server, f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS false')
    try:
        run_sql(server, "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE datname = %s", name)
        job_id = shop.reads_database.delay().id
        shop.worker.wait_for_log("holding the message")
    finally:
        run_sql(server, f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS true')
    assert wait_for_notes(shop, job_id) == ["attempt 1", "on_success"]
