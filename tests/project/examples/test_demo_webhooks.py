"""The webhook demo passes on real servers, and detects wrong results."""

import json
import os

import pytest

from examples.demo_webhooks import FILE, differences, expected
from tests.rigs.forked import celery
from tests.rigs.servers import run_sql
from tests.rigs.workers import ROOT


@pytest.mark.redis
def test_demo_passes_and_cleans_up(empty_database: str, redis_url: str) -> None:
    env = os.environ | {"HARNESS_DATABASE_URL": empty_database, "CELERY_BROKER_URL": redis_url}
    done = celery(["examples/demo_webhooks.py"], env, ROOT, timeout=120, programs=2)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    last = done.stdout.splitlines()[-1]
    assert last == "webhooks: ok requests=117 refused=1 deliveries=49 noted=49 replayed=1"
    left = run_sql(empty_database, "SELECT nspname FROM pg_namespace WHERE nspname LIKE 'ledger_demo%'")
    assert left == []


def test_lost_repeated_and_reordered_deliveries_are_detected() -> None:
    deliveries = [json.loads(line) for line in FILE.read_text(encoding="utf-8").splitlines()]
    noted = expected(deliveries)
    name = "Codertocat/Hello-World"
    first, second, *others = noted[name]
    assert differences(deliveries, noted) == []
    for wrong in ([second, *others], [first, first, second, *others], [second, first, *others]):
        [found] = differences(deliveries, noted | {name: wrong})
        assert found.startswith(name)
