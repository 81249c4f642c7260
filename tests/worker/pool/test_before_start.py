"""`before_start` fails the attempt with any exception, without calling the handler."""

import pytest
from sqlalchemy import make_url, text

from tests.rigs.apps.shop import run
from tests.rigs.servers import run_sql
from tests.rigs.workers import until
from tests.worker.pool import before_start_app


@pytest.fixture(scope="module")
def shop(servers, tmp_path_factory):
    with run(before_start_app.define, servers, tmp_path_factory.mktemp("before_start")) as shop:
        with shop.sessions.begin() as session:
            session.execute(text("CREATE TABLE started (job_id text PRIMARY KEY)"))
        yield shop


def wait_for_notes(shop, job_id):
    until(lambda: "on_success" in shop.notes(job_id), 60)
    return shop.notes(job_id)


def test_retry_fails_the_attempt_without_calling_the_handler(shop):
    assert wait_for_notes(shop, shop.fails_once.delay().id) == ["attempt 2", "on_success"]


def test_permanent_error_leaves_a_dead_letter_without_calling_the_handler(shop):
    job_id = shop.forbidden.delay().id
    assert until(lambda: shop.state.letter(job_id), 60).error_message == "no such tenant"
    assert shop.notes(job_id) == []


def test_hook_that_rejects_the_retry_of_its_job_leaves_a_dead_letter(shop):
    job_id = shop.starts_once_and_fails.delay().id
    assert until(lambda: shop.state.letter(job_id), 60).error_type.endswith("IntegrityError")
    assert shop.notes(job_id) == []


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
