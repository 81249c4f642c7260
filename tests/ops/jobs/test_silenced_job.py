"""A job whose own connection has gone silent is reported as hung, and stopping it frees its fence."""

from contextlib import closing
from uuid import uuid4

import pytest

from harness.ops.alerts import hung
from tests.ops.jobs.hanging import open_site
from tests.rigs.silent_proxy import SilentProxy
from tests.rigs.workers import until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=["sessions", "django"])
def site(request, servers, tmp_path_factory):
    database = servers.databases().make()
    with closing(SilentProxy(database)) as proxy:
        proxy.on_request = lambda link, data: b"'silenced'" in data and link.shut()
        options = {"app": "silenced_app", "environment": {"APP_DATABASE_URL": proxy.url, "SETUP": request.param}}
        with open_site(
            servers.redis_url(), database, tmp_path_factory.mktemp("silent"), concurrency=1, **options
        ) as made:
            yield made
    servers.databases().drop(database)


def list_hung_alerts(harness):
    with harness.database.begin() as session:
        return [alert.subject for alert in hung.find_hung_alerts(session, harness)]


def test_silenced_job_is_hung_and_can_be_terminated_and_replayed(site, monkeypatch):
    monkeypatch.setattr(hung, "get_max_idle", lambda *_, **__: 1.0)
    job_id = site.start("default")
    assert until(lambda: list_hung_alerts(site.shell.harness), 60) == ["hung:default"]
    assert site.terminate(job_id) == "terminated"
    site.shell("dead-letters", "replay", site.state.letter(job_id).id)
    site.wait_until_done(job_id)
    assert site.state.effects(job_id) == 1


def test_silenced_job_is_retried_after_its_time_limit(site):
    job_id = site.shell.app.send_task("default", ["no"], task_id=uuid4().hex, time_limit=6).id
    site.wait_for_pid(job_id)
    site.wait_until_done(job_id)
    assert site.state.effects(job_id) == 1
