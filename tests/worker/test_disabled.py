"""A worker without a database, or with the harness turned off, runs plain tasks and never a job."""

import json

import pytest
from celery import Celery, chord
from kombu import Queue

from harness import Harness
from harness.brokers.quorum import RENEW_AT
from harness.core.errors import ConfigError
from tests.features.tracking.shop import Shop
from tests.rigs.workers import ForkedWorker, until

APP = "tests.worker.sandbox"
WARNING = "This worker does not track tasks or run jobs."


@pytest.fixture
def shop(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path, app=APP) as made:
        yield made


def refuse(shop, broker=None, **environment):
    """Return the log of a worker that must fail to start."""
    log = shop.folder / "refused.log"
    worker = ForkedWorker(broker or shop.broker, shop.database, log, environment=shop.environment | environment)
    worker.app = APP
    shop.workers.append(worker)
    worker.launch()
    until(lambda: not worker.alive, 120)
    assert "the worker cannot start" in worker.text()
    return worker.text()


@pytest.mark.parametrize(
    ("pool", "environment", "settings"),
    [
        ("prefork", {"SETUP": "django"}, {}),
        ("solo", {"SETUP": "nothing"}, {}),
        ("threads", {"SETUP": "sqlite"}, {}),
        ("prefork", {"SETUP": "postgresql", "HARNESS_ENABLED": "0"}, {"harness_enabled": True}),
        ("solo", {"SETUP": "postgresql"}, {"harness_enabled": False}),
    ],
)
def test_worker_runs_as_on_plain_celery(shop, pool, environment, settings):
    shop.environment |= environment
    worker = shop.start(pool, **settings)
    add = shop.client.signature("add", (1, 2))
    assert chord([add, add.clone()], shop.client.signature("add", immutable=True), app=shop.client)().get(60) == 0
    until(shop.send("failure", task="divide").failed, 60)
    errors = shop.send("calls", task="use_harness").get(60)
    assert [error.partition(".")[0] for error in errors] == ["The harness is turned off in this process"] * 3
    assert shop.send("scheduled", task="harness.replay", expires=600).get(60) == {}
    assert len(worker.children()) == (2 if pool == "prefork" else 0)
    worker.terminate()
    until(lambda: not worker.alive, 60)
    assert (worker.process.poll(), worker.text().count(WARNING), worker.text().count("Traceback")) == (0, 1, 1)
    assert shop.state.letters() == []


def test_database_that_is_configured_as_the_worker_starts_is_used(shop):
    shop.environment["SETUP"] = "late"
    shop.start()
    shop.send("failure", task="divide")
    assert shop.dead_letter("failure").error_type == "ZeroDivisionError"


@pytest.mark.parametrize("jobs", ["early", "late"])
def test_app_with_a_job_needs_a_database(shop, jobs):
    assert "must use PostgreSQL" in refuse(shop, SETUP="django", JOBS=jobs)


def test_postgresql_transport_needs_the_harness(shop):
    assert "harness:// needs the harness" in refuse(shop, "harness://", SETUP="postgresql", HARNESS_ENABLED="off")


def test_misspelt_switch_stops_the_worker(shop):
    assert "HARNESS_ENABLED must be true or false" in refuse(shop, SETUP="postgresql", HARNESS_ENABLED="flase")


def test_job_waits_for_a_worker_that_has_the_harness(broker_url, database, tmp_path):
    with Shop(broker_url, database, tmp_path, app=APP) as shop:
        shop.environment |= {"SETUP": "postgresql", "JOBS": "early"}
        worker = shop.start(concurrency=1, harness_enabled=False, worker_prefetch_multiplier=1)
        job = shop.send("paid", task="pay", compression="zlib")
        shop.send("sender", task="send_job").get(60)
        worker.wait_for_log("Job pay needs the harness")
        assert shop.send("plain", 1, 2, task="add").get(60) == 3
        assert job.state == "PENDING"
        shop.start()  # the first worker keeps running, so it must give the messages back
        until(lambda: shop.state.fence("paid") == shop.state.fence("sent") == "done", 120)
        assert "Traceback" not in worker.text()


def test_workers_without_the_harness_do_not_keep_a_job_between_them(shop):
    shop.environment |= {"SETUP": "postgresql", "JOBS": "early"}
    disabled = [shop.start(pool, concurrency=1, harness_enabled=False) for pool in ("prefork", "gevent")]
    shop.start(concurrency=1)
    assert shop.send("paid", task="pay").get(60) == "paid"
    assert not any("Traceback" in worker.text() for worker in disabled)


def test_gevent_worker_returns_more_jobs_than_it_has_connections(shop):
    shop.environment |= {"SETUP": "postgresql", "JOBS": "early"}
    jobs = [shop.send(f"paid-{number}", task="pay") for number in range(30)]
    worker = shop.start("gevent", harness_enabled=False)
    # The worker can return a message a second time only if the first return has reached the queue.
    until(lambda: all(worker.text().count(f"[{job.id}] returns") > 1 for job in jobs), 60)
    assert "Traceback" not in worker.text()


def test_map_of_jobs_waits_for_a_worker_that_has_the_harness(shop):
    shop.environment |= {"SETUP": "postgresql", "JOBS": "early"}
    worker = shop.start(harness_enabled=False)
    jobs = shop.send("jobs", {"task": "pay"}, [[], []], task="celery.starmap")
    assert shop.send("plain", {"task": "add"}, [[1, 2]], task="celery.starmap").get(60) == [3]
    until(lambda: jobs.ready() or "returns to its queue" in worker.text(), 60)
    assert jobs.state == "PENDING"
    worker.terminate()
    until(lambda: not worker.alive, 60)
    shop.start()
    assert jobs.get(120) == ["paid", "paid"]


@pytest.mark.rabbitmq
def test_returned_job_outlasts_the_delivery_limit_of_a_quorum_queue(rabbitmq_url, database, tmp_path):
    with Shop(rabbitmq_url, database, tmp_path, app=APP) as shop:
        arguments = {"x-queue-type": "quorum", "x-delivery-limit": RENEW_AT}
        shop.client.conf.task_queues = [Queue("jobs", routing_key="jobs", queue_arguments=arguments)]
        shop.environment |= {"SETUP": "postgresql", "JOBS": "early", "QUEUE_ARGUMENTS": json.dumps(arguments)}
        worker = shop.start(harness_enabled=False)
        shop.send("paid", task="pay", compression="zlib")
        until(lambda: worker.text().count("returns to its queue") > RENEW_AT + 1, 120)
        worker.end()
        with shop.client.connection_for_read() as connection:
            message = until(lambda: connection.default_channel.basic_get("jobs"), 60)
            message = connection.default_channel.message_to_python(message)
            assert (message.headers["id"], message.decode()[0]) == ("paid", [])


def test_sender_cannot_use_the_postgresql_transport(database):
    with Celery("sandbox", broker="harness://", set_as_current=False) as app:
        Harness(app, database_url=database, enabled=False)
        with pytest.raises(ConfigError, match="turned off"):
            app.send_task("add")
        assert not app.conf.beat_schedule
