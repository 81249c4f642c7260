"""Two real beats with a third-party scheduler send a periodic job once for each firing and tenant."""

import json
import os
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

import pytest
from redis import Redis

from tests.rigs.forked import Forked, celery
from tests.rigs.servers import run_sql
from tests.rigs.workers import ROOT, until

TENANTS = ["acme", "globex", "initech", "umbrella"]
APP = ["-A", "tests.jobs.schedulers.app"]
SCHEDULERS = {
    "tenant_schemas_celery.scheduler:TenantAwareScheduler": TENANTS,
    "tenant_schemas_celery.db_scheduler:TenantAwareDatabaseScheduler": TENANTS,
    "django_celery_beat.schedulers:DatabaseScheduler": ["public"],
    "redbeat:RedBeatScheduler": ["public"],
}


@pytest.fixture
def environment(database, redis_url):
    environment = os.environ | {
        "DJANGO_SETTINGS_MODULE": "tests.jobs.schedulers.settings",
        "DATABASE_URL": database,
        "CELERY_BROKER_URL": redis_url,
        "CELERY_SKIP_CHECKS": "1",
    }
    created = celery([str(Path(__file__).with_name("app.py")), *TENANTS], environment, ROOT)
    assert created.returncode == 0, created.stderr
    return environment


@pytest.mark.slow
@pytest.mark.parametrize("scheduler", SCHEDULERS)
def test_each_tenant_runs_each_firing_once(scheduler, database, environment, tmp_path):
    def read_firings():
        firings = defaultdict(list)
        for job_id, tenant, entry in run_sql(database, "SELECT * FROM reports ORDER BY tenant"):
            assert job_id.startswith(f"{entry}@20")
            firings[job_id.partition("/")[0]].append(tenant)
        return list(firings.values())

    with ExitStack() as running:

        def start(name, *arguments):
            log = tmp_path / f"{name}.log"
            log.touch()
            process = Forked([*APP, *arguments, "-lINFO"], ROOT, environment, log)
            running.callback(lambda: print(log.read_text()))
            running.callback(process.wait, 60)
            running.callback(process.kill)

        start("worker", "worker", "-c1", "--without-gossip", "--without-mingle")
        start("one", "beat", "--scheduler", scheduler)
        until(lambda: len(read_firings()) >= 1, 180, "the first beat has created its schedule")
        start("two", "beat", "--scheduler", scheduler)
        until(lambda: "beat: Starting" in (tmp_path / "two.log").read_text(), 180, "the second beat")
        seen = len(read_firings())
        until(lambda: len(read_firings()) >= seen + 3, 180, "more firings")
    firings = read_firings()
    assert firings.count(SCHEDULERS[scheduler]) >= 3
    assert all(len(set(tenants)) == len(tenants) for tenants in firings)
    assert run_sql(database, "SELECT error_message FROM core.dead_letters") == []


@pytest.mark.slow
def test_stored_entry_does_not_outlive_its_setting(environment, database, redis_url, tmp_path):
    def run_beat(wanted, **settings):
        """Return the entries that beat has sent a prune for, by the time that it has sent `wanted` three times."""
        command = [*APP, "beat", "--scheduler", "django_celery_beat.schedulers:DatabaseScheduler"]
        with Redis.from_url(redis_url) as client:

            def read_entries():
                sent = [json.loads(message)["headers"] for message in client.lrange("celery", 0, -1)]
                return [headers["periodic_task_name"] for headers in sent if headers["task"] == "harness.prune"]

            client.delete("celery")
            beat = Forked(command, ROOT, environment | {"TEST_SETTINGS": json.dumps(settings)}, tmp_path / "beat.log")
            try:
                until(lambda: read_entries().count(wanted) >= 3, 120, wanted)
            finally:
                beat.kill()
                beat.wait(60)
            return set(read_entries())

    # Beat sends maintenance tasks only to a queue that a worker has reported.
    run_sql(
        database,
        """INSERT INTO core.workers (service, run, seen_at, status)
        VALUES ('shop', 'w', now() + interval '1 hour', '{"queues": ["celery"]}')""",
    )
    own = {"task": "harness.prune", "schedule": 1}
    assert run_beat("harness.prune", harness_prune_every=1) == {"harness.prune"}
    assert run_beat("harness.prune", harness_prune_every=1, replaces_schedule=True) == {"harness.prune"}
    assert run_beat("own", harness_prune_every=None, beat_schedule={"own": own}) == {"own"}
    assert "beat does not send the stored entry 'harness.prune'" in (tmp_path / "beat.log").read_text()
    assert "harness.prune" in run_beat("harness.prune", harness_prune_every=None, beat_schedule={"harness.prune": own})
    run_sql(database, "UPDATE django_celery_beat_intervalschedule SET every = 500000, period = 'microseconds'")
    assert "harness.prune" in run_beat("own", harness_prune_every=None)
