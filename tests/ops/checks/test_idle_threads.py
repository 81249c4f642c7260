"""The worker and `check` report a pool that has fewer connections than the worker has threads."""

import pytest
from sqlalchemy import NullPool, create_engine

from harness.db.database import Database
from harness.ops.checks.facts import Options
from harness.ops.checks.run import at_start
from tests.ops.checks.rig import checked_app


def open_app(url, conf=None, **engine_options):
    engine = create_engine(Database(url).url, **engine_options)
    return checked_app(url, "memory://", {"harness_sessions": engine, **(conf or {})})


@pytest.mark.parametrize(
    ("pool", "concurrency", "engine_options", "is_noted"),
    [
        ("threads", 16, {}, True),
        ("gevent", 16, {}, True),
        ("threads", 15, {}, False),
        ("prefork", 16, {}, False),
        ("threads", 16, {"max_overflow": -1}, False),
        ("threads", 16, {"poolclass": NullPool}, False),
    ],
)
def test_check_compares_the_pool_with_the_concurrency(place, pool, concurrency, engine_options, is_noted):
    with open_app(place.url, {"worker_pool": pool, "worker_concurrency": concurrency}, **engine_options) as checked:
        finding = checked.findings()["idle-threads"]
    assert finding["verdict"] == "ok"  # so that --strict passes
    assert ("enlarge it, or set atomic=False" in str(finding["what"])) == is_noted


def test_check_sees_the_options_of_a_running_worker(place):
    with open_app(place.url) as checked:
        report = "INSERT INTO core.workers (service, run, status) VALUES (:service, '1', CAST(:status AS jsonb))"
        status = '{"name": "one", "concurrency": 100, "pool": "thread"}'
        place.run(report, service=checked.harness.settings.service, status=status)
        assert "Only 15 of a worker's 100 threads" in checked.findings()["idle-threads"]["what"]


def test_worker_logs_both_remedies(place, caplog):
    with open_app(place.url) as checked:
        at_start(checked.harness, Options(pool="thread", concurrency=100))
    [line] = [message for message in caplog.messages if message.startswith("idle-threads")]
    assert "pool_size" in line
    assert "atomic=False" in line


def test_app_without_atomic_jobs_passes(place):
    with open_app(place.url, {"worker_pool": "threads", "worker_concurrency": 100}) as checked:
        for name in checked.harness.jobs():  # including the shared jobs of other tests in this process
            checked.app.tasks.unregister(name)

        @checked.harness.job(shared=False, atomic=False)
        def call(): ...

        assert not checked.findings()["idle-threads"]["what"]
