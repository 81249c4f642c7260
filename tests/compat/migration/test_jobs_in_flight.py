"""Upgrade from 0.7.0 with models, integer IDs and expiring jobs in flight, and account for every job.

That release sets every field of a model, rejects an integer ID, and never prunes the fence of a dropped job.
"""

import pytest

from harness.schema import migrations
from tests.compat.migration.in_flight import FIELDS, OLD, OrderShop
from tests.compat.migration.releases import EVERY_REVISION, released, this
from tests.rigs.servers import run_sql
from tests.rigs.workers import until

#: Only the rollout campaign collects this module.
__test__ = EVERY_REVISION


@pytest.mark.parametrize("broker", ["redis", "harness://"])
def test_upgrade_accounts_for_every_job(broker, empty_database, redis_url, tmp_path):
    """Only the last release may run beside this one, so the old worker stops before the migration."""
    release = released(OLD.name, tmp_path)
    with OrderShop(empty_database, redis_url if broker == "redis" else broker, tmp_path) as shop:
        shop.clients["old"] = shop.start_client(release)
        old = shop.start_worker(release, "old,shop", 1)
        shop.send_cases("old", queue="old")
        shop.wait_for_first_outcomes()
        handled = [*shop.sent]

        # The old worker stops with one job running, and others prefetched or still in the queues.
        running = shop.send("plain", "old", str, "old", held=True)
        assert shop.wait_for_start(running.name) == release.tree
        shop.send_cases("old", queue="shop")
        shop.send_cases("old", queue="new")
        old.terminate()
        until(lambda: "Warm shutdown" in old.log.read_text(), 120, "the old worker is stopping")
        shop.gates.open(running.name)
        assert old.wait(120) == 0
        migrations.upgrade(empty_database)

        shop.clients["new"] = shop.start_client(this())
        shop.start_worker(this(), "new,shop", 1)
        shop.start_worker(this(), "old", 1)
        shop.send_cases("new", queue="new")
        for job in handled:
            if job.case in ("plain", "fresh", "retried", "expired"):
                shop.resend(job, "new", "new")

        failed = [job for job in shop.sent if job.case == "failed"]
        shop.wait_for(lambda: [job.name for job in failed if not job.keys & shop.list_letters().keys()], [])
        shop.wait_for(lambda: [job.name for job in shop.sent if not job.keys & shop.list_fences().keys()], [])
        shop.wait_for(shop.finish_retries, [])
        letters = shop.list_letters()
        assert set(letters.values()) == {"permanent", "undecodable"}
        assert [job.name for job in shop.sent if job.is_dropped and shop.gates.list_starts(job.name)] == []

        # The replay of a rejected job overrides its expiry, unless a copy has been dropped under its plain ID.
        fences = shop.list_fences()
        due = [job for job in shop.sent if not (job.is_dropped and str(job.job_id) in fences)]
        run_sql(empty_database, "INSERT INTO fixed VALUES (1)")
        [(ids,)] = run_sql(empty_database, "SELECT string_agg(id::text, ' ') FROM core.dead_letters")
        shop.clients["new"].command(f"dead-letters replay {ids}")
        shop.wait_for(shop.finish_retries, [])
        assert shop.list_letters() == {}

        assert sorted(shop.list_effects()) == sorted(job.name for job in due)
        assert dict(run_sql(empty_database, "SELECT job_id, data FROM effects")) == {job.name: job.order for job in due}
        given = dict(run_sql(empty_database, "SELECT job_id, given FROM effects"))
        for job in due:
            if job.sender == "new" and shop.gates.list_starts(job.name)[-1] == this().tree:
                assert given[job.name] == sorted([*FIELDS, "name"]), job.name

        run_sql(empty_database, "UPDATE core.processed_jobs SET processed_at = now() - interval '30 days'")
        shop.clients["new"].command("prune")
        assert shop.list_fences() == {}
