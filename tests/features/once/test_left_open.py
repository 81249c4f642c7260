"""A failed attempt leaves no uncommitted fence of `once()`, and discards no earlier task's work."""

import re
from uuid import uuid4

import pytest

from tests.delivery.non_atomic.site import Site, open_site
from tests.rigs.workers import until

KINDS = ["job", "tracked"]


class LeftOpenSite(Site):
    app = "tests.features.once.left_open_app"


@pytest.fixture(scope="module")
def site(servers, tmp_path_factory):
    database, log = servers.databases().make(), tmp_path_factory.mktemp("left_open") / "log"
    with open_site(servers.redis_url(), database, log, site_class=LeftOpenSite, concurrency=1) as started:
        yield started
    servers.databases().drop(database)


def run_until_fenced(site, task, **arguments):
    job_id = site.send(task, **arguments)
    until(lambda: site.state.sql("SELECT FROM core.once_fences WHERE job_id = :id", id=job_id))
    return job_id


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("options", ["", "reads", "nested", "is_new", "is_new reads", "is_new nested"])
def test_retry_performs_the_step_once(site, kind, options):
    job_id = run_until_fenced(site, f"{kind}.step", **dict.fromkeys(options.split(), True))
    assert site.notes(job_id) == ["flushed", "pending", "last"]


@pytest.mark.parametrize("kind", KINDS)
def test_fence_of_a_finished_thread_is_undone(site, kind):
    assert site.notes(run_until_fenced(site, f"{kind}.step_in_thread")) == ["attempt 1"]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("how", ["flushed", "pending", "last"])
def test_uncommitted_work_of_an_earlier_task_is_kept(site, kind, how):
    earlier = uuid4().hex
    site.client.send_task("leave", [earlier, how])
    job_id = run_until_fenced(site, f"{kind}.step")
    assert (site.notes(earlier), site.notes(job_id)) == (["earlier"], ["flushed", "pending", "last"])


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
@pytest.mark.parametrize(
    ("task", "is_new"),
    [("async_job", False), ("async_job", True), ("kept_loop", False), ("kept_loop", True), ("closed_loop", True)],
)
def test_retry_of_an_async_task_performs_the_step_once(site, task, is_new, driver):
    assert site.notes(run_until_fenced(site, task, driver=driver, is_new=is_new)) == ["log", "flushed", "last"]


def run_on_order(site, task, **arguments):
    job_id = uuid4().hex
    site.add_note(job_id, "order")
    return run_until_fenced(site, task, job_id=job_id, **arguments)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("before", ["", "read"])
def test_listeners_see_the_rollback(site, kind, before):
    job_id = run_until_fenced(site, f"{kind}.whole_step", before=before, listens=True)
    assert site.notes(job_id) == ["charge", "queued"]


@pytest.mark.parametrize("kind", KINDS)
def test_listeners_see_the_rollback_after_an_earlier_task_has_only_read(site, kind):
    site.client.send_task("leave", ["", "read", True])
    assert site.notes(run_until_fenced(site, f"{kind}.whole_step", listens=True)) == ["charge", "queued"]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("before", ["", "read"])
def test_session_is_undone_together_with_its_connection(site, kind, before):
    assert site.notes(run_until_fenced(site, f"{kind}.whole_step", before=before, on_connection=True)) == ["charge"]


def test_bare_connection_keeps_what_it_had_written(site):
    assert site.notes(run_until_fenced(site, "bare_connection")) == ["earlier", "charge"]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("earlier", [None, "read", "flushed"])
def test_unflushed_update_of_the_attempt_is_repeated_without_a_warning(site, kind, earlier):
    if earlier:
        site.client.send_task("leave", [uuid4().hex, earlier])
    job_id = run_on_order(site, f"{kind}.whole_step", before="update")
    assert site.notes(job_id) == ["order paid", "charge"]
    assert f"Task {job_id} has failed and left a fence" not in site.log.read_text()


@pytest.mark.parametrize("kind", KINDS)
def test_flushed_update_of_the_attempt_is_written_once(site, kind):
    assert site.notes(run_on_order(site, f"{kind}.whole_step", before="flush")) == ["order paid", "charge"]


@pytest.mark.parametrize("kind", KINDS)
def test_later_commit_finds_no_fence(site, kind):
    assert site.notes(run_on_order(site, f"{kind}.step_before_other_commit")) == ["order paid", "charge"]


@pytest.mark.parametrize("kind", KINDS)
def test_fence_of_a_finished_nested_block_is_undone(site, kind):
    assert site.notes(run_until_fenced(site, f"{kind}.nested_after_write", fails_inside=False)) == ["log", "charge"]


@pytest.mark.parametrize("kind", KINDS)
def test_nested_block_that_has_rolled_back_gets_no_warning(site, kind):
    job_id = run_until_fenced(site, f"{kind}.nested_after_write", fails_inside=True)
    assert site.notes(job_id) == ["log", "charge"]
    assert f"Task {job_id} has failed and left a fence" not in site.log.read_text()


@pytest.mark.parametrize("kind", KINDS)
def test_hook_can_mark_a_row_that_the_step_has_loaded(site, kind):
    job_id = uuid4().hex
    site.add_note(job_id, "order")
    site.send(f"{kind}.declined", job_id)
    site.wait_for_note(job_id, "failed")
    assert site.notes(job_id) == ["failed"]


def run_to_the_end(site, task, **arguments):
    job_id = site.send(task, **arguments)
    until(lambda: re.search(rf"{job_id}\] succeeded|completed job_id={job_id}", site.log.read_text()))
    return job_id


@pytest.mark.parametrize("kind", KINDS)
def test_whole_step_before_a_hook_that_commits_is_written_once(site, kind):
    assert site.notes(run_to_the_end(site, f"{kind}.hook_commits", is_whole=True)) == ["charge"]


@pytest.mark.parametrize("kind", KINDS)
def test_hook_that_rolls_back_first_commits_no_fence(site, kind):
    assert site.notes(run_until_fenced(site, f"{kind}.hook_rolls_back")) == ["charge"]


@pytest.mark.parametrize("kind", KINDS)
def test_hook_that_commits_half_a_step_loses_no_write(site, kind):
    assert site.notes(run_to_the_end(site, f"{kind}.hook_commits", is_whole=False)) == ["charge"]


def test_steps_do_not_scan_the_session(site):
    job_id = uuid4().hex
    site.client.send_task("count_scans", [job_id])
    assert until(lambda: site.notes(job_id)) == ["0"]


def test_listeners_and_earlier_work_fail_the_retry_and_keep_that_work(site):
    earlier = uuid4().hex
    site.client.send_task("leave", [earlier, "flushed", True])
    job_id = site.send("step_among_updates")
    assert "Commit or roll back the session" in until(lambda: site.state.letter(job_id)).error_message
    site.client.send_task("commit")
    site.wait_for_note(earlier, "earlier")


def test_fence_among_unflushed_updates_fails_the_retry_and_keeps_them(site):
    earlier = uuid4().hex
    site.add_note(earlier, "old")
    site.client.send_task("leave", [earlier, "updated"])
    job_id = site.send("step_among_updates")
    letter = until(lambda: site.state.letter(job_id))
    assert "Commit or roll back the session before the task ends" in letter.error_message
    site.client.send_task("commit")
    until(lambda: site.notes(earlier) == ["earlier"])


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="The fence can neither be undone nor kept from a commit")
def test_commit_of_a_fence_that_could_not_be_undone_loses_no_write(site):
    site.client.send_task("leave", [uuid4().hex, "flushed", True])
    assert site.notes(run_to_the_end(site, "commits_first")) == ["charge"]


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="A Django transaction is not undone")
def test_django_without_autocommit_loses_no_write(site):
    assert site.notes(run_to_the_end(site, "django_without_autocommit")) == ["charge"]
