"""A Django job that uses other libraries behaves as its plain task, or fails with the fix. Threads inherit contexts."""

import pytest

from tests.transaction.libraries.site import open_site

pytestmark = pytest.mark.slow
ACME, GLOBEX = ["acme", [["ann"]]], ["globex", [["gus"]]]
#: What each program says, and the rows that it leaves.
ALIKE = {
    "mails_each_tenant": ([ACME, ACME, GLOBEX, GLOBEX, "public"], []),
    "switches_tenant_inside_a_block": ([ACME], []),
    "keeps_its_tenant_after_a_checkpoint": ([ACME, GLOBEX], []),
    "saves_twice": ([], ["credit"]),
    "saves_twice_in_one_block": ([["new", "paid", True], ["paid", "paid", False]], ["credit", "credit"]),
    "saves_again_after_a_rollback": ([], ["credit"]),
    "saves_in_a_block_without_a_savepoint": ([], ["credit"]),
    "has_a_hook_on_commit": ([["new", "paid", True], ["paid", "shipped", True]], ["credit"]),
    "has_a_hook_on_commit_that_saves": ([], ["credit", "was new", "was paid"]),
    "mails_a_large_batch_and_changes_it": ([["first"]], []),
    "mails_in_a_long_loop": ([["done"]] * 5, []),
    "clears_the_user_in_a_helper": (["ann", "bob", "cy"], []),
    "clears_a_numeric_id_in_a_helper": ([1, 2, 3], []),
    "clears_a_numeric_id_in_a_helper_and_at_the_end": ([7], []),
    "zeroes_a_numeric_id_in_a_helper": ([1, 2, 3], []),
    "deletes_a_numeric_id_in_a_helper": ([1, 2, 3], []),
    "uses_a_numeric_id_between_callbacks_and_in_its_log": ([1, 1, 2], ["1", "1", "2"]),
    "sets_the_same_numeric_id_in_a_helper": ([50_001, 50_002], []),
    "logs_in_a_thread": ([], ["fetched", "order"]),
    "logs_through_a_listener": ([], ["fetched"]),
    "logs_through_an_older_listener": ([], ["fetched"]),
    "reads_in_a_copied_context": ([0], []),
    "iterates_over_another_table_of_a_replica": ([0], ["order"]),
    "computes_in_sqlite": ([[[1]]], []),
    "uses_the_cursor_of_psycopg": ([[1]], ["it's 100%; COMMIT"]),
}
REFUSED = {
    "writes_in_a_copied_context": "wrote from another thread",
    "writes_in_the_shared_pool": "wrote from another thread",
    "sends_in_the_shared_pool": "sent celery.accumulate from another thread",
    "iterates_over_a_replica_after_a_write": "job.allow_stale_reads()",
}


@pytest.fixture(scope="module")
def site(servers, tmp_path_factory):
    folder = tmp_path_factory.mktemp("libraries")
    with open_site(servers, folder, f"{__package__}.django_app", {"PYTHON_THREAD_INHERIT_CONTEXT": "1"}) as site:
        assert site.run("starts_the_shared_pool", "job").said == ["first"]
        yield site


@pytest.mark.parametrize("name", ALIKE)
def test_job_behaves_as_the_plain_task(site, name):
    for form in "plain", "job":
        run = site.run(name, form)
        assert (run.error, run.said, run.rows, run.warnings) == ("", *ALIKE[name], []), form


@pytest.mark.parametrize("name", REFUSED)
def test_job_is_refused_with_the_fix(site, name):
    run = site.run(name, "job")
    assert REFUSED[name] in run.error
    assert run.rows == []


@pytest.mark.parametrize(
    "name",
    [
        "resets_a_counter_in_a_helper",
        "clears_a_counter_in_a_helper",
        "clears_a_counter_in_a_helper_and_at_the_end",
        "deletes_a_counter_in_a_helper",
    ],
)
def test_counter_that_a_helper_resets_leaves_a_dead_letter(site, name):
    assert site.run(name, "plain").said == [1, 10, 100]
    assert "thread-local attribute 'usage'" in site.run(name, "job").error


def test_failed_job_leaves_ordinary_keys_in_a_thread_local(site):
    assert site.run("fails_after_a_callback_with_a_current_user", "job").error
    assert site.run("lists_the_types_of_thread_local_keys", "plain").said == [["str"]]


def test_log_handler_in_the_handlers_thread_rolls_back_without_a_warning(site):
    run = site.run("logs_an_error_and_fails", "job")
    assert ("invalid literal" in run.error, run.rows, run.warnings) == (True, [], [])


def test_write_to_a_sqlite_file_is_only_warned_of(site):
    run = site.run("builds_a_sqlite_file", "job")
    assert (run.error, run.said) == ("", [[[1]]])
    assert "Django's 'file' connection" in run.warnings[0]
