"""Upgrade from 0.7.0 with models, integer IDs and expiring jobs in flight, and account for every job.

That release sets every field of a model, rejects an integer ID, and never prunes the fence of a dropped job.
"""

import pytest

from harness.schema import migrations
from tests.compat.migration.in_flight import FIELDS, OLD, VERSIONS, OrderShop
from tests.compat.migration.releases import EVERY_REVISION, released, this
from tests.rigs.servers import run_sql
from tests.rigs.workers import until

#: Only the rollout campaign collects this module.
__test__ = EVERY_REVISION


@pytest.mark.parametrize("broker", ["redis", "harness://"])
def test_rolling_upgrade_accounts_for_every_job(broker, empty_database, redis_url, tmp_path):
    """Each version consumes a queue of its name, and both consume `shop`. The old one is elected first."""
    releases = {"old": released(OLD.name, tmp_path), "new": this()}
    with OrderShop(empty_database, redis_url if broker == "redis" else broker, tmp_path) as shop:
        shop.clients = {name: shop.start_client(release) for name, release in releases.items()}
        old = shop.start_worker(releases["old"], "old,shop", 1)
        shop.start_worker(releases["new"], "new,shop", 1)
        for queue in VERSIONS:
            shop.send_cases(queue)
        shop.wait_for_first_outcomes()

        # The other producer sends each job again, to the other worker.
        other = {"old": "new", "new": "old"}
        for job in shop.sent:
            if job.case in ("plain", "fresh", "retried", "expired"):
                shop.resend(job, other[job.sender], other[job.queue])

        # The old worker stops with one job running, and others prefetched or still in the queues.
        running = [shop.send("plain", "new", int, queue, held=True) for queue in VERSIONS]
        for job in running:
            assert shop.wait_for_start(job.name) == releases[job.queue].tree
        shop.send_cases("shop")
        shop.send_cases("later")
        old.terminate()
        until(lambda: "Warm shutdown" in old.log.read_text(), 120, "the old worker is stopping")
        shop.gates.open(*(job.name for job in running))
        assert old.wait(120) == 0
        migrations.upgrade(empty_database)  # only the last release's workers may run after this
        shop.start_worker(releases["new"], "old,later", 1)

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
