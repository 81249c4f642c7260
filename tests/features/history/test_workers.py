"""Real workers record their runs on every pool and broker, and nothing that happens to the history stops a task."""

import json
from collections import Counter

import pytest
from sqlalchemy import text

from harness.arguments.redaction import MASK
from harness.schema import migrations
from tests.campaigns.failover.servers import mock_sqs, sqs_options
from tests.features.history.shop import RecordingShop
from tests.rigs.workers import until


@pytest.fixture
def shop(redis_url, database, tmp_path):
    with RecordingShop(redis_url, database, tmp_path) as made:
        yield made


def check_recording(shop, pool, **settings):
    worker = shop.start(pool, **settings)
    shop.send("untracked", task="untracked")
    shop.send("order", 4711, task="checkout", tenant="acme")
    shop.send("fails", task="fails")
    options = {"headers": {"Authorization": "hidden-header"}, "hosts": ["postgres://ann:hidden-url@db/shop"]}
    card = {"holder": "Ann", "number": "hidden-number"}
    shop.send("secrets", "ann", "hidden-password", task="sign_in", kwargs={"card": card, "options": options})
    shop.runs(6)

    tree = shop.runs(4, root_id="order")
    assert sorted((run.task, run.attempt, run.outcome) for run in tree) == [
        ("book", 1, "completed"),
        ("charge", 1, "retried"),
        ("charge", 2, "completed"),
        ("checkout", 1, "completed"),
    ]
    assert shop.runs(4, words="order_id=4711") == tree
    [root] = shop.runs(1, job_id="order")
    assert (root.queue, root.tenant, root.parent_id, root.result) == ("jobs", "acme", None, None)
    assert root.worker.endswith("@test")
    assert root.wait >= 0
    assert root.started_at <= root.finished_at
    first = shop.runs(1, task="charge", outcome="retried")[0]
    assert (first.parent_id, first.arguments) == ("order", {"order_id": 4711, "cents": 699})
    assert [run.job_id for run in shop.runs(1, outcome="failed")] == ["fails"]
    [secrets] = shop.runs(1, job_id="secrets")
    assert secrets.arguments == {
        "user": "ann",
        "password": MASK,
        "card": {"holder": "Ann", "number": MASK},
        "options": {"headers": {"Authorization": MASK}, "hosts": [f"postgres://ann:{MASK}@db/shop"]},
    }
    assert secrets.result == {"user": "ann", "access_token": MASK, "echo": f"you sent {MASK}"}
    assert "hidden" not in shop.stored_text()
    assert "untracked" not in shop.stored_text()
    assert "listener failed" not in worker.text()


@pytest.mark.parametrize("pool", ["threads", "solo", "gevent"])
def test_runs_are_recorded_on_each_pool(shop, pool):
    check_recording(shop, pool)


@pytest.mark.parametrize(("pool", "serializer"), [("threads", "json"), ("prefork", "pickle")])
def test_requests_that_may_outgrow_their_message_are_not_kept(shop, pool, serializer):
    shop.environment["FLUSH_INTERVAL"] = "3600"
    worker = shop.start(pool, concurrency=1, pickle=serializer == "pickle")
    for number in range(20):
        shop.send(f"load-{number}", ["document"], task="load", serializer=serializer)
    until(lambda: worker.text().count("succeeded in") == 20, 60)
    [reply] = shop.client.control.broadcast("count_requests", reply=True, limit=1, timeout=60)
    [count] = reply.values()
    assert count < 10


def test_runs_are_recorded_on_each_broker(broker_url, database, tmp_path):
    with RecordingShop(broker_url, database, tmp_path) as shop:
        check_recording(shop, "prefork")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # boto3 and moto leave sockets open
def test_runs_are_recorded_on_sqs(database, tmp_path):
    options = sqs_options(visibility_timeout=600)
    with mock_sqs() as url, RecordingShop(url, database, tmp_path) as shop:
        shop.client.conf.broker_transport_options = options
        check_recording(shop, "prefork", broker_transport_options=options)


@pytest.mark.slow
def test_runs_are_recorded_without_a_broker(database, tmp_path):
    with RecordingShop("harness://", database, tmp_path) as shop:
        check_recording(shop, "prefork")


@pytest.mark.slow
def test_each_bundled_job_is_recorded_once(shop):
    for number in range(150):
        shop.send(f"job-{number}", number, task="tally")
    shop.start(worker_prefetch_multiplier=16)
    assert Counter((run.job_id, run.arguments["order_id"]) for run in shop.runs(150)) == Counter(
        (f"job-{number}", number) for number in range(150)
    )
    assert shop.state.sql("SELECT count(DISTINCT xmin::text) FROM core.processed_jobs")[0][0] < 150


def test_warm_shutdown_writes_the_buffer_and_commands_show_it(shop):
    shop.environment["FLUSH_INTERVAL"] = "3600"
    worker = shop.start()
    shop.send("order", 7, 100, task="charge")
    worker.wait_for_log("succeeded in")
    worker.terminate()
    until(lambda: not worker.alive, 120)
    listed = json.loads(shop.command("runs", "order_id=7", "--json").stdout)
    assert sorted((run["job_id"], run["attempt"]) for run in listed) == [("order", 1), ("order", 2)]
    assert "charge order: the last recorded run ended as" in shop.command("job", "order").stdout


def test_runs_of_an_outage_are_recorded_after_it(redis_url, own_postgres, own_database, tmp_path):
    with RecordingShop(redis_url, own_database, tmp_path) as shop:
        worker = shop.start()
        own_postgres.stop()
        shop.send("order", 7, 100, task="charge")
        worker.wait_for_log("succeeded in")
        worker.wait_for_log("The history cannot be written")
        own_postgres.start()
        assert sorted(run.outcome for run in shop.runs(2)) == ["completed", "retried"]


def test_locked_table_delays_no_task_and_loses_no_run(shop):
    worker = shop.start()
    with shop.state.engine.connect().execution_options(isolation_level="READ COMMITTED") as blocker:
        blocker.execute(text("LOCK core.run_batches"))
        shop.send("first", 1, task="book")
        worker.wait_for_log("The history cannot be written")
        shop.send("fails", task="fails")
        shop.dead_letter("fails")
    assert {run.job_id for run in shop.runs(2)} == {"first", "fails"}


@pytest.mark.slow
def test_restricted_role_records_once_it_has_the_grants(shop, old_grants):
    old_grants()
    [(role,)] = shop.state.sql("SELECT 'old_' || current_database()")
    worker = shop.start()
    shop.send("early", 1, task="book")
    worker.wait_for_log("harness_history needs SELECT, INSERT on core.run_batches")
    assert shop.state.fence("early") == "done"
    shop.state.sql("SET ROLE NONE; " + "; ".join(migrations.grants("core", role)))
    assert [run.job_id for run in shop.runs(1)] == ["early"]
    assert shop.command("prune").returncode == 0
