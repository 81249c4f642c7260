"""Status, progress and cancellation work on every adapter, for both kinds of job."""

import pytest

from harness.maintenance.replay import replay
from tests.features.status.site import open_site
from tests.rigs.workers import until
from tests.transaction.adapters import ALL

POOLS = {"own-psycopg": "solo", "sqlmodel-psycopg": "threads"}
SITES = [(adapter, "read committed", POOLS.get(adapter, "prefork")) for adapter in ALL]
SITES.append(("factory-psycopg2", "repeatable read", "prefork"))
SITES.append(("django-psycopg", "read committed", "prefork", "pgbouncer"))


@pytest.fixture(scope="module", params=SITES, ids=" ".join)
def site(request, servers, tmp_path_factory):
    folder = tmp_path_factory.mktemp("status")
    with open_site(servers, folder, *request.param[:3], pooled="pgbouncer" in request.param) as opened:
        yield opened


def test_progress_is_visible_before_the_writes_and_the_result_after(site):
    with site.running("reports", tenant="acme") as job_id:
        found = site.harness.status(job_id, tenant="acme")
        assert (found.state, found.progress, found.result, found.attempts) == ("running", (40, 100, "orders"), None, 1)
        assert site.notes(job_id) == []
    found = site.wait(job_id)
    assert (found.state, found.progress, found.result, found.tenant) == ("done", (100, 100, ""), {"rows": 1}, "acme")
    assert site.harness.cancel(job_id) == "too_late"
    assert site.notes(job_id) == ["a"]


def test_nothing_past_the_last_checkpoint_commits_until_a_replay(site):
    harness = site.harness
    with site.running("never_checks") as job_id:
        assert harness.cancel(job_id, actor="ada", reason="wrong month") == "cancelled"
        assert harness.status(job_id).state == "cancelled"
    found = site.wait(job_id)
    assert (found.state, found.error) == ("cancelled", "Cancelled: by ada: wrong month")
    assert site.notes(job_id) == ["kept"]
    replay(harness.database, harness.store, "tests", found.dead_letter_id, "ada", harness.events)
    until(lambda: harness.status(job_id).state == "done", 60, "the replay")
    assert site.notes(job_id) == ["kept", "lost"]


@pytest.mark.parametrize("task", ["reports", "checkpoints_later"])
def test_cancelled_job_stops_at_its_next_report_or_checkpoint(site, task):
    with site.running(task) as job_id:
        assert site.harness.cancel(job_id) == "cancelled"
    assert (site.wait(job_id).state, site.notes(job_id)) == ("cancelled", [])


@pytest.mark.parametrize(("checks", "outcome"), [(True, ("cancelled", None)), (False, ("done", 7))])
def test_non_atomic_job_reports_its_real_outcome(site, checks, outcome):
    with site.running("non_atomic", checks) as job_id:
        assert site.harness.cancel(job_id) == "requested"
        found = site.harness.status(job_id)
        assert (found.state, found.progress.fraction, found.cancel_requested) == ("running", 0.5, True)
    found = site.wait(job_id)
    assert ((found.state, found.result), site.notes(job_id)) == (outcome, ["a"])
