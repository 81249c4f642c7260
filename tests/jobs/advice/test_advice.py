"""A job that one transaction surprises gets one warning, whose advice works. A correct job gets none."""

import re

import pytest

from tests.jobs.advice.site import open_site
from tests.rigs.advice import find_advice
from tests.rigs.workers import until

WAIT_ADVICE = "send it inside `with harness.send_immediately():`, or use a chain"


@pytest.fixture(scope="module", params=["django", "psycopg2", "psycopg", "asyncpg"])
def site(request, servers, tmp_path_factory):
    with open_site(servers, tmp_path_factory.mktemp("advice"), request.param) as site:
        yield site


@pytest.mark.parametrize(
    "name",
    [
        "updates_and_raises",
        "assigns_and_raises",
        "adds_and_raises_from",
        "fails_in_context_manager",
        "gets_or_creates_and_raises",
        "commits_failure_and_retries",
        "logs_failure_in_new_session",
    ],
)
def test_change_that_is_saved_for_an_error_gets_a_warning(site, name):
    assert (site.run(name), site.read_status(name), site.read_rows(name)) == ("dead", "pending", [])
    assert site.list_warnings(name) == ["failure write"]


def test_handled_error_does_not_keep_the_variables_of_its_functions(site):
    name = "releases_variables"
    assert (site.run(name), site.read_rows(name)) == ("done", ["order", "released"])


def test_status_from_on_retry_and_on_failure_is_kept(site):
    name = "leaves_status_to_hooks"
    assert site.run(name) == "dead"
    until(lambda: "failed" in site.read_status(name), 60)
    assert (site.read_status(name), site.list_warnings(name)) == ("pending, retrying, failed", [])


def test_log_row_outside_the_transaction_is_kept(site):
    name = "logs_failure_outside"
    assert site.run(name) == "dead"
    assert (site.read_rows(name), site.list_warnings(name)) == (["failed"], [])


@pytest.mark.parametrize("name", ["logs_attempt", "retries_after_get_or_create"])
def test_retry_that_would_undo_a_commit_is_refused(site, name):
    """Django has no `commit()` to show that its write should stay."""
    if site.layer != "django":
        assert (site.run(name), site.read_rows(name)) == ("dead", [])
        assert re.search(r"atomic=False.*checkpoint\(state\).*NotReady", site.read_error(name))
    elif name == "logs_attempt":
        assert (site.run(name), site.read_rows(name), site.list_warnings(name)) == ("done", ["200"], ["attempt write"])
    else:
        assert (site.run(name), site.read_rows(name), site.list_warnings(name)) == ("done", ["order"], [])


def test_non_atomic_job_keeps_each_attempt_and_guards_its_other_writes(site):
    name = "logs_attempt_without_transaction"
    assert site.run(name) == "done"
    assert (site.read_rows(name), site.list_warnings(name)) == (["order", "503", "503", "200"], [])


@pytest.mark.parametrize(
    ("name", "mails"),
    [
        ("mails_in_one_transaction", b"ann bob ann bob eve"),
        ("mails_with_checkpoints", b"ann bob eve"),
        ("mails_with_own_commits", b"ann bob eve"),
    ],
)
def test_loop_of_mails_repeats_unless_each_flag_is_committed(site, name, mails):
    assert (site.run(name), site.read_rows(name), site.list_warnings(name)) == ("done", ["ann", "bob", "eve"], [])
    assert site.deployment.client.lrange(f"mails:{name}", 0, -1) == mails.split()


def test_locked_row_cannot_be_written_outside_the_transaction(site):
    """Django rolls the write back. SQLAlchemy's second session waits for the job, until the test cancels it."""
    name = "updates_locked_row_outside"
    site.send(name)
    cancel = (
        "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE datname = current_database() "
        "AND query LIKE :key AND cardinality(pg_blocking_pids(pid)) > 0"
    )
    if site.layer != "django":
        until(lambda: site.sql(cancel, "UPDATE statuses%"), 60)
    assert (site.wait_for(name), site.read_status(name)) == ("dead", "pending")


@pytest.mark.parametrize("name", ["writes_before_repeat", "adds_before_repeat", "repeats_get_or_create"])
def test_decorator_that_repeats_a_write_fails_the_attempt(site, name):
    assert (site.run(name), site.read_rows(name)) == ("done", ["order"])
    site.worker.wait_for_log(f"completed job_id={name} ")
    assert re.search(rf"completed job_id={name} .*attempt=2", site.worker.text())


@pytest.mark.parametrize("name", ["repeats_in_savepoint", "retries_without_decorator"])
def test_savepoint_or_retry_in_place_of_the_decorator_writes_once(site, name):
    assert (site.run(name), site.read_rows(name), site.list_warnings(name)) == ("done", ["order"], [])


@pytest.mark.parametrize(("name", "has_advice"), [("waits_for_task", True), ("waits_for_unknown_result", False)])
def test_timeout_names_the_fix_only_if_the_job_has_sent_a_task(site, name, has_advice):
    assert site.run(name) == "dead"
    assert site.read_error(name).startswith("The operation timed out.")
    assert site.read_error(name).count(WAIT_ADVICE) == has_advice


@pytest.mark.parametrize("name", ["waits_for_immediate_task", "sends_chain"])
def test_immediate_send_or_chain_gets_the_result(site, name):
    assert site.run(name) == "done"
    assert until(lambda: site.read_rows(name), 60) == ["4"]


@pytest.mark.parametrize(
    ("name", "ending", "warnings"),
    [
        ("number_for_text", "dead", ["ID for text"]),
        ("uuid_for_text", "dead", ["ID for text"]),
        ("text_for_text", "done", []),
        ("number_for_union", "done", []),
        ("uuid_for_union", "done", []),
        ("unvalidated", "done", []),
        ("converted", "done", []),
    ],
)
def test_sender_is_warned_once_of_an_id_that_the_worker_rejects(site, name, ending, warnings):
    site.producer.send_task("send_id", [name])
    assert [site.wait_for(name), site.wait_for(f"{name} again")] == [ending, ending]
    assert [kind for job, kind in find_advice(site.worker.text()) if job == name] == warnings


@pytest.mark.parametrize(
    ("name", "ending", "status", "rows"),
    [
        ("fails_after_writing", "dead", "pending", []),
        ("fails_after_get_or_create", "dead", "pending", []),
        ("fails_otherwise_after_creating", "dead", "pending", []),
        ("repeats_before_writing", "done", "pending", ["order"]),
        ("reads_while_failing", "dead", "pending", []),
        ("changes_no_row_while_failing", "dead", "pending", []),
        ("cleans_up_while_failing", "dead", "pending", []),
        ("saves_failure_and_returns", "done", "failed", []),
        ("saves_failure_in_checkpoint", "dead", "failed", []),
        ("retries_in_transaction", "done", "pending", ["order"]),
        ("has_repeat_logged_by_decorator", "done", "pending", ["repeating", "order"]),
        ("fails_with_an_error_like_an_earlier_one", "dead", "pending", []),
    ],
)
def test_correct_job_gets_no_warning(site, name, ending, status, rows):
    assert (site.run(name), site.read_status(name), site.read_rows(name)) == (ending, status, rows)
    assert ending == "done" or site.read_error(name) == "declined"
    assert site.list_warnings(name) == []
