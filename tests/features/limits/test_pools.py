"""Unique jobs and limits on the other transaction adapters and pools."""

import pytest

from tests.campaigns.limits import measures
from tests.campaigns.limits.cluster import Cluster
from tests.campaigns.limits.plan import SLOTS
from tests.rigs.workers import until


@pytest.mark.redis
@pytest.mark.parametrize(("adapter", "pool"), [("django", "threads"), ("sessions", "solo"), ("psycopg", "prefork")])
def test_keys_and_limits_hold(database, redis_url, tmp_path, monkeypatch, adapter, pool):
    monkeypatch.setenv("TEST_ADAPTER", adapter)
    monkeypatch.setenv("TEST_VISIBILITY_TIMEOUT", "60")
    cluster = Cluster(database, redis_url, tmp_path, workers=1, concurrency=SLOTS + 1, harness_run_lease=3600)
    cluster.workers[0].options += ["-P", pool]
    try:
        for number in range(8):
            for task in ("index", "sync"):
                name = task + measures.KINDS[number % 2]
                cluster.publish(name, key=name if task == "index" else task, number=number, seconds=0.1, fails=0.2)
        for number in range(60):  # short enough to be bundled
            cluster.publish("write.concurrency" if number % 7 else "write.none", key=str(number % 3))
        cluster.start()
        until(lambda: cluster.count("ledger") == 60, 120)
        until(lambda: len({run.job_id for run in cluster.runs("sync")}) == 8, 120)
        cluster.wait_until_idle()
        assert [max(run.number for run in cluster.runs(f"index{kind}")) for kind in measures.KINDS] == [6, 7]
        assert cluster.count(measures.CROWDED, kinds=["index"], slots=1) == 0
        assert cluster.count(measures.CROWDED, kinds=["sync"], slots=SLOTS) == 0
        assert cluster.count("core.merged_jobs") > 0
        assert cluster.count("core.dead_letters") == 0
    finally:
        cluster.close()
