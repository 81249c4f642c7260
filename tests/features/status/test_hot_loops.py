"""A job may report every item, with any text, on every pool that runs it."""

import pytest

from tests.features.status.site import open_site
from tests.rigs.workers import until


@pytest.fixture(scope="module", params=["gevent", "threads"])
def site(request, servers, tmp_path_factory):
    with open_site(servers, tmp_path_factory.mktemp("status"), "django-psycopg", pool=request.param) as opened:
        yield opened


def test_last_report_is_stored_before_the_job_is_done(site):
    job_id = site.wait(site.send("hot_loop", False)).job_id
    done, total, message = site.harness.status(job_id).progress
    assert (done, total, message[0], len(message.encode()) <= 1000) == (5000, 5000, "a", True)


def test_loop_that_never_waits_is_stopped(site):
    job_id = site.send("hot_loop", True)
    until(lambda: (found := site.harness.status(job_id)) and found.progress and found.progress.done > 100, 60)
    assert (site.harness.status(job_id).state, site.harness.cancel(job_id)) == ("running", "requested")
    assert site.wait(job_id).state == "cancelled"
