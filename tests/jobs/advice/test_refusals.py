"""A job never ends with a wrong result that a fact shows, and the correct job beside it is left alone."""

import contextlib
import functools
import json

import pytest

from tests.jobs.advice.site import open_site
from tests.rigs.workers import until

SCHEMA = """
CREATE FUNCTION add_row(text) RETURNS int LANGUAGE sql AS
    $$INSERT INTO rows (key, note, tenant) VALUES ($1, 'posted', '') RETURNING 1$$;
CREATE TABLE cached (cache_key text PRIMARY KEY, value text, expires timestamptz)
"""


@pytest.fixture(scope="module")
def get_site(servers, tmp_path_factory):
    @functools.cache
    def start(layer):
        site = stack.enter_context(open_site(servers, tmp_path_factory.mktemp("refusals"), layer, "refused_app"))
        site.deployment.state.sql(SCHEMA)
        site.other.sql(SCHEMA)
        return site

    with contextlib.ExitStack() as stack:
        yield start


@pytest.fixture(params=["django", "psycopg2", "asyncpg", "url"])
def site(request, get_site):
    return get_site(request.param)


def on(*layers):
    return pytest.mark.parametrize("site", layers, indirect=True)


def each(names):
    return pytest.mark.parametrize("name", names.split())


def count_calls(site, name):
    return site.deployment.client.llen(f"calls:{name}")


def count_posts(site, name):
    return len(site.read_rows(name)) + len(site.other.sql("SELECT FROM rows WHERE key = :key", key=name))


def assert_dead(site, name, reason, words="", attempts=1):
    assert site.run(name) == "dead"
    letter = site.deployment.state.letter(name)
    assert (letter.reason, letter.attempts) == (reason, attempts), letter.traceback
    assert words in letter.error_message + letter.traceback
    assert (count_posts(site, name), site.read_status(name)) == (0, "pending")


def assert_done(site, name, rows):
    assert site.run(name) == "done", site.deployment.state.letter(name).traceback
    assert site.read_rows(name) == rows


@on("django", "asyncpg")
@each("""times_out times_out_with_own_commits retries_any_error retries_unknown_error passes_error_to_retry
    retries_later autoretries_everything lists_everything lists_another_error times_out_in_fallback
    has_one_unknown_member times_out_under_tenacity times_out_under_tenacity_with_own_commits
    times_out_in_base_class is_partly_sent""")
def test_error_of_an_external_job_is_an_unknown_outcome(site, name):
    assert_dead(site, name, "outcome_unknown")
    assert count_calls(site, name) == 1


@on("psycopg2")
@each("""lists_its_error lists_the_cause autoretries_its_error retries_listed_error has_own_unknown has_nothing_unknown
    raises_retry_later retries_without_an_error repeats_listed_error repeats_with_nothing_unknown""")
def test_error_that_an_external_job_declares_safe_is_retried(site, name):
    assert (site.run(name), count_calls(site, name)) == ("done", 2)


@on("psycopg2")
@each("raises_permanent lists_permanent")
def test_error_that_an_external_job_declares_permanent_is_known(site, name):
    assert_dead(site, name, "permanent")


@pytest.mark.parametrize(
    ("name", "reason", "attempts"),
    [
        ("is_forbidden", "exhausted", 2),
        ("is_forbidden_to_call", "exhausted", 2),
        ("is_ignored", "permanent", 1),
        ("is_ignored_with_own_commits", "permanent", 1),
    ],
)
def test_error_in_before_start_keeps_the_handler_from_running(site, name, reason, attempts):
    assert_dead(site, name, reason, attempts=attempts)
    assert count_calls(site, name) == 0


def test_before_start_that_ignores_a_duplicate_leaves_the_job_done(site):
    name = "is_accepted_once"
    site.deployment.client.rpush(f"go:{name}", 1)
    assert_done(site, name, ["paid"])
    site.producer.send_task(name, task_id=name)
    site.worker.wait_for_log(f"for a duplicate of job {name}")
    assert (site.read_rows(name), site.deployment.state.letter(name)) == (["paid"], None)


def test_ignored_duplicate_that_overtakes_its_job_leaves_a_dead_letter(site):
    name = "is_accepted_once_in_a_race"
    site.send(name)
    site.producer.send_task(name, task_id=name)
    assert site.wait_for(name) == "dead"
    site.deployment.client.rpush(f"go:{name}", 1)
    site.worker.wait_for_log(f"stale job_id={name}")
    assert "must accept an ID that it has seen" in site.read_error(name)
    assert count_calls(site, name) == 0


@each("""swallows_after_add swallows_after_flush swallows_after_savepoint swallows_after_delete swallows_after_function
    swallows_after_send audits_a_writer swallows_error_of_decorator swallows_write_of_decorator
    wrapt_swallows_after_flush wrapt_swallows_around_wrapt""")
def test_decorator_that_swallows_an_error_after_a_write_fails_the_job(site, name):
    assert_dead(site, name, "permanent", "caught this error after the handler had written")
    assert count_calls(site, name) == 0


@on("django", "psycopg2", "asyncpg")
@each("swallows_after_commit swallows_in_base_class")
def test_other_wrapped_write_is_not_committed_either(site, name):
    assert_dead(site, name, "permanent", "caught this error after the handler had written")


@on("django", "asyncpg")
def test_decorator_may_ignore_its_timeout_only_before_a_write(site):
    assert_dead(site, "times_out_after_write", "exhausted", "interrupted by CancelledError", attempts=2)
    assert_done(site, "times_out_before_write", [])


@on("django")
def test_decorator_may_undo_a_call_whose_inner_decorator_raises(site):
    assert_done(site, "undoes_error_of_decorator", ["logged"])


def test_stacked_decorators_commit_a_call_that_returns(site):
    assert_done(site, "passes_two_decorators", ["quota", "debit"])


def test_second_call_cannot_commit_the_writes_of_the_first(site):
    assert_done(site, "checkpoints_in_second_call", ["debit"])


@each("swallows_after_read swallows_after_no_row wrapt_swallows_after_read")
def test_decorator_may_swallow_an_error_before_any_write(site, name):
    assert_done(site, name, [])


@each("""undoes_add undoes_flush undoes_savepoint undoes_delete undoes_function undoes_send audits_a_reader
    undoes_write_of_decorator""")
def test_decorator_may_log_an_error_whose_call_has_left_nothing(site, name):
    assert_done(site, name, ["logged"])
    assert (site.read_status(name), count_calls(site, name)) == ("pending", 0)


@on("psycopg2", "asyncpg")
@pytest.mark.parametrize(("name", "rows"), [("rolls_back_failed_call", []), ("repeats_its_own_transaction", ["debit"])])
def test_decorator_may_go_on_after_a_rollback(site, name, rows):
    assert_done(site, name, rows)


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("thread_writes", "job.outside_transaction()"),
        ("thread_writes_by_function", "job.outside_transaction()"),
        ("thread_enqueues", "from another thread"),
        ("thread_sends", "send_immediately()"),
        ("thread_sends_plain_task_with_id", "send_immediately()"),
        ("thread_sends_group", "send_immediately()"),
        ("thread_sends_frozen", "send_immediately()"),
        ("thread_sends_chain", "send_immediately()"),
        ("sends_group_through_other_app", "send_immediately()"),
        ("thread_applies", "from another thread"),
        ("writes_elsewhere", "once()"),
        ("writes_by_function_elsewhere", "once()"),
        ("sends_through_other_app", "send_immediately()"),
    ],
)
def test_work_outside_the_transaction_is_refused(site, name, words):
    assert_dead(site, name, "permanent", words)
    assert count_calls(site, name) == 0


@on("url")
def test_write_through_the_applications_engine_needs_sessions(site):
    assert_dead(site, "writes_through_own_engine", "permanent", "Harness(app, sessions=...)")
    assert_done(site, "writes_once_through_own_engine", ["posted"])


@on("url")
@each("external_writes none_writes")
def test_job_with_declared_effects_may_write_through_the_applications_engine(site, name):
    assert_done(site, name, ["posted"])


@on("psycopg2")
def test_declared_effects_do_not_allow_a_write_beside_the_given_sessions(site):
    assert_dead(site, "none_writes", "permanent", "Harness(app, sessions=...)")


@pytest.mark.parametrize(
    ("name", "posts"),
    [
        ("thread_writes_outside", 2),
        ("thread_writes_once", 1),
        ("writes_outside_elsewhere", 2),
        ("writes_once_elsewhere", 1),
        ("external_writes_elsewhere", 1),
        ("none_writes_elsewhere", 1),
        ("external_thread_writes_elsewhere", 1),
        ("none_thread_writes_elsewhere", 1),
        ("thread_keeps_books", 0),
        ("keeps_books", 0),
    ],
)
def test_explicit_write_outside_the_transaction_works(site, name, posts):
    assert site.run(name) == "done", site.deployment.state.letter(name).traceback
    assert count_posts(site, name) == posts


@pytest.mark.parametrize(
    ("name", "calls"),
    [
        ("sends_and_retries", 1),
        ("thread_sends_with_id", 1),
        ("thread_sends_group_with_id", 1),
        ("external_thread_sends", 1),
        ("none_thread_sends", 1),
        ("thread_enqueues_with_id", 1),
        ("thread_sends_immediately", 2),
        ("sends_through_other_app_with_id", 1),
        ("sends_through_other_app_immediately", 2),
    ],
)
def test_send_of_a_retried_job_runs_as_often_as_it_asks(site, name, calls):
    assert site.run(name) == "done", site.deployment.state.letter(name).traceback
    until(site.deployment.is_empty)
    assert count_calls(site, name) == calls


@on("psycopg2", "asyncpg")
@each("checkpoints_before_retry commits_nothing_before_retry commits_and_waits commits_and_retries_later_for_error")
def test_retry_that_undoes_no_commit_by_surprise_is_allowed(site, name):
    assert_done(site, name, ["debit"])


@on("psycopg2", "asyncpg")
def test_retry_later_that_would_undo_a_commit_is_refused(site):
    assert_dead(site, "commits_and_retries_later", "permanent", "atomic=False in place of defer_commits=True")


@on("psycopg2", "asyncpg")
def test_rollback_that_drops_unflushed_rows_is_refused(site):
    assert_dead(site, "drops_earlier_items", "permanent", "begin_nested()")


@on("psycopg2", "asyncpg", "url")
@each("changes_earlier_row adds_to_earlier_session deletes_earlier_row")
def test_change_in_a_session_of_before_start_is_refused(site, name):
    assert_dead(site, name, "permanent", "merge()")


@on("psycopg2", "asyncpg", "url")
@each("changes_merged_row merges_changed_row")
def test_merged_change_is_saved(site, name):
    assert_done(site, name, [])
    assert site.read_status(name) == "done"


@on("psycopg2", "asyncpg", "url")
def test_merged_row_is_deleted(site):
    assert_done(site, "deletes_merged_row", [])
    assert site.sql("SELECT state FROM statuses WHERE key = :key", "deletes_merged_row") == []


@each("ignores_failed_job checks_another_failed_job checkpoints_after_failed_job")
def test_unread_failure_of_an_applied_job_fails_its_caller(site, name):
    assert_dead(site, name, "permanent", "invoice.apply()")


APPLIED = """applies_writer applies_writing_function applies_writing_group applies_writing_map
    applies_writer_with_headers applies_writer_through_another"""


@on("asyncpg", "url")
@each(f"{APPLIED} applies_sender")
def test_applied_job_may_not_commit_what_its_callers_retry_would_repeat(site, name):
    assert_dead(site, name, "permanent", "task_id=", attempts=2)
    assert count_calls(site, name) == 0


@on("django", "psycopg2")
@each(APPLIED)
def test_applied_job_that_joins_its_callers_transaction_writes_once(site, name):
    assert_done(site, name, ["posted"])


@on("asyncpg", "url")
@pytest.mark.parametrize(
    ("name", "posts"),
    [
        ("reader", 0),
        ("writer_with_id", 1),
        ("map_with_id", 1),
        ("writer_outside", 2),
        ("writer_through_another_outside", 2),
    ],
)
def test_applied_job_may_read_or_take_an_explicit_form(site, name, posts):
    assert_done(site, f"applies_{name}", ["posted"] * posts)


def test_unread_failure_fails_a_caller_with_its_own_commits(site):
    name = "ignores_failed_job_with_own_commits"
    assert (site.run(name), site.read_error(name)) == ("dead", "declined")


@each("ignores_successful_job checks_failed_job checks_any_failed_job checks_failed_group gets_error_of_job")
def test_caller_that_has_missed_no_failure_succeeds(site, name):
    assert_done(site, name, ["closed"])


@each("leaves_task leaves_task_with_own_commits")
def test_asyncio_task_that_has_to_be_cancelled_fails_its_job(site, name):
    assert_dead(site, name, "permanent", "notify(), which had to be cancelled. Await every task")


@on("django", "asyncpg")
@each("never_awaits_gather gives_up_writer")
def test_gathered_task_that_was_never_awaited_or_has_written_fails_its_job(site, name):
    assert_dead(site, name, "permanent", "return_exceptions=True")


@each("awaits_task cancels_task catches_error_of_gather takes_first_completed")
def test_awaited_or_cancelled_asyncio_task_is_no_fault(site, name):
    assert_done(site, name, [])


def test_error_after_an_early_commit_leaves_a_dead_letter(site):
    assert_done(site, "returns_after_commit", ["order"])
    assert_done(site, "raises_after_commit", ["order"])
    letter = until(lambda: site.deployment.state.letter("raises_after_commit#after-commit"))
    assert (letter.error_type, letter.reason) == ("LookupError", "outcome_unknown")
    assert site.deployment.state.letter("returns_after_commit#after-commit") is None


def test_only_a_job_that_was_killed_in_its_callbacks_leaves_a_dead_letter(site):
    """The slow callback began first, so its lease would have expired first."""
    state = site.deployment.state
    site.send("has_slow_callback")
    until(lambda: count_calls(site, "has_slow_callback"))
    assert_done(site, "is_killed_in_callback", ["order"])
    assert_done(site, "is_killed_after_commit", ["order"])
    assert "job.commit()" in until(lambda: state.letter("is_killed_after_commit#after-commit"), 90).error_message
    assert "undecodable" not in site.worker.text()
    letter = until(lambda: state.letter("is_killed_in_callback#after-commit"), 90)
    assert ("may not have run" in letter.error_message, letter.content_type) == (True, "application/json")
    site.deployment.client.set("go:has_slow_callback", 1)
    until(lambda: not state.sql("SELECT FROM core.processed_jobs WHERE job_id ~ '#callbacks'"))
    until(site.deployment.is_empty)
    assert (state.letter("has_slow_callback#after-commit"), site.read_rows("is_killed_in_callback")) == (
        None,
        ["order"],
    )


def test_job_that_is_killed_after_the_callbacks_of_a_checkpoint_leaves_no_claim(site):
    name, state = "is_killed_after_checkpoint", site.deployment.state
    assert_done(site, name, ["order"])
    assert site.deployment.client.lrange(f"calls:{name}", 0, -1) == [b"called", b"continued"]
    assert state.sql("SELECT job_id FROM core.processed_jobs WHERE job_id ^@ :claim", claim=f"{name}#") == []


@on("django", "psycopg2", "url")
def test_callback_runs_under_a_role_that_may_not_claim_it(site):
    name = "has_callback_in_tenant_role"
    assert_done(site, name, ["order"])
    assert until(lambda: count_calls(site, name)) == 1


@on("django")
def test_failed_robust_callback_logs_only_its_type(site):
    assert_done(site, "has_robust_callback", [])
    site.worker.wait_for_log("robust on_commit callback raised ValueError")
    assert "private-argument" not in site.worker.text()


def test_dump_options_apply_to_an_async_job(site):
    assert_done(site, "returns_user", [])
    stored = until(lambda: site.deployment.client.get("celery-task-meta-returns_user"))
    assert json.loads(stored)["result"] == {"name": "ann"}


@on("psycopg2")
def test_task_that_is_called_as_a_function_charges_once(site):
    assert_done(site, "calls_charge", ["charged"])
    site.send("task_calls_charge")
    until(lambda: site.read_status("task_calls_charge") == "done")
    assert site.read_rows("task_calls_charge") == ["charged"]


@on("psycopg2")
def test_second_call_of_such_a_task_is_not_skipped_in_silence(site):
    assert site.run("calls_charge_twice") == "dead"
    assert "its own name" in site.read_error("calls_charge_twice")
