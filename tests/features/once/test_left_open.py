"""A failed attempt leaves no uncommitted fence of `once()`, and discards no earlier task's work."""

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
    assert site.notes(run_until_fenced(site, task, driver=driver, is_new=is_new)) == ["flushed", "last"]


def test_fence_among_unflushed_updates_fails_the_retry_and_keeps_them(site):
    earlier = uuid4().hex
    site.add_note(earlier, "old")
    site.client.send_task("leave", [earlier, "updated"])
    job_id = site.send("step_among_updates")
    letter = until(lambda: site.state.letter(job_id))
    assert "Commit or roll back the session before the task ends" in letter.error_message
    site.client.send_task("commit")
    until(lambda: site.notes(earlier) == ["earlier"])
