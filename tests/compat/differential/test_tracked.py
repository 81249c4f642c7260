"""A tracked task behaves as on plain Celery, on every pool, and each final failure leaves one dead letter."""

import random
from contextlib import suppress
from datetime import date

import pytest

from tests.features.tracking.shop import Shop
from tests.rigs.workers import until

#: A task's last step, and the error type of the dead letter that it leaves.
ENDINGS = {
    "return": None,
    "ignore": None,
    "retry_once": None,
    "raise": "ValueError",
    "retry": "MaxRetriesExceededError",
    "reject": "Reject",
    "unpicklable": "Unpicklable",
}


def build_cases(pool):
    """Return (task, steps, sending options, expected error type) tuples."""
    rng = random.Random(pool)
    cases = [
        ("untracked", ["raise"], {}, None),
        ("auto", ["write", "raise_once"], {}, None),
        ("late", ["requeue_once"], {}, None),
        ("early", ["requeue_once"], {}, "Reject"),  # already acknowledged, so Celery cannot requeue it
        ("early", ["write"], {"expires": "2001-01-01T00:00:00+00:00"}, None),
    ]
    formats = [{}, {"compression": "zlib"}, {"serializer": "pickle", "kwargs": {"tenant": {date(2020, 1, 2)}}}]
    for task in ("early", "late", "custom", "auto"):
        for ending, error in ENDINGS.items():
            options = rng.choice(formats[:2] if "retry" in ending or task == "auto" else formats)
            cases.append((task, [*rng.choices(["write", "send"], k=rng.randrange(3)), ending], options, error))
    if pool == "prefork":
        cases += [(task, ["write", "kill"], {}, "WorkerLostError") for task in ("early", "late")]
        cases += [("requeued", ["kill_once"], {}, None)]
        cases += [("early", ["wait"], {"soft_time_limit": 2}, "SoftTimeLimitExceeded")]
    if pool in ("prefork", "gevent"):
        cases += [(task, ["wait"], {"time_limit": 2}, "TimeLimitExceeded") for task in ("early", "late")]
    if pool in ("threads", "gevent"):
        cases += [("early", ["exit"], {}, "WorkerLostError"), ("early", ["memory"], {}, "MemoryError")]
    return {f"{number}-{case[0]}-{case[1][-1]}": case for number, case in enumerate(cases)}


def read_result(shop, task_id):
    meta = shop.client.backend.get_task_meta(task_id, cache=False)
    return meta["status"], type(meta["result"]).__name__ if isinstance(meta["result"], Exception) else meta["result"]


def observe(shop):
    """Return the calls, hooks, signals, rows and result of each task."""
    rows = dict(shop.state.sql("SELECT job_id, count(*) FROM ledger GROUP BY 1"))
    observed = {}
    for task_id, events in shop.events().items():
        # Celery may store an attempt's RETRY state after the next attempt has finished, and duplicates race too.
        result = read_result(shop, task_id) if sum(event[0] == "call" for event in events) <= 1 else None
        if result == ("FAILURE", "TimeLimitExceeded"):  # Celery gives the process 0.1 s to send it, and then kills it
            events = [event for event in events if event[0] != "task_postrun"]
        observed[task_id] = (sorted(events), rows.get(task_id), result)
    return observed


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_tracked_tasks_match_plain_celery(pool, redis_url, database, empty_database, tmp_path):
    cases = build_cases(pool)
    expected = sorted((task_id, case[3]) for task_id, case in cases.items() if case[3])
    with (
        Shop(redis_url, empty_database, tmp_path / "plain", track=False) as plain,
        Shop(redis_url, database, tmp_path / "tracked") as tracked,
    ):
        for shop in (plain, tracked):
            for task_id, (task, steps, options, _) in cases.items():
                shop.send(task_id, *steps, task=task, **options)
            shop.start(pool, pickle=True, worker_prefetch_multiplier=100)
        seen = [{}, {}]

        def has_converged():
            if len(tracked.state.letters()) < len(expected):
                return False
            seen[:] = observe(plain), observe(tracked)
            return seen[0] == seen[1] and cases.keys() <= seen[0].keys()

        with suppress(AssertionError):  # the assertions below show the difference
            until(has_converged, 60)
        until(lambda: not tracked.running())
        assert sorted((row.job_id, row.error_type.rpartition(".")[2]) for row in tracked.state.letters()) == expected
        assert seen[1] == seen[0]
        assert cases.keys() <= seen[0].keys()
        fences = tracked.state.sql("SELECT job_id FROM core.processed_jobs")
        assert {row.job_id for row in fences} == dict(expected).keys()
