"""On RabbitMQ 4, a consumer keeps the prefetch count with which it subscribed."""

import json
from uuid import uuid4

import pytest
from kombu import Queue

from tests.features.tracking.shop import Shop
from tests.ops.checks.rig import checked_app
from tests.rigs.workers import until


@pytest.fixture(scope="module")
def rabbitmq4(servers):
    server = servers.own_rabbitmq4()
    yield server
    servers.discard(server)


@pytest.fixture
def shop(rabbitmq4, database, tmp_path):
    with Shop(rabbitmq4.add_vhost(uuid4().hex), database, tmp_path, app="tests.worker.sandbox") as made:
        made.environment |= {"SETUP": "postgresql", "JOBS": "early"}
        yield made


def use_queue_type(shop, kind):
    arguments = {"x-queue-type": kind}
    shop.client.conf.task_queues = [Queue("jobs", routing_key="jobs", queue_arguments=arguments)]
    shop.environment["QUEUE_ARGUMENTS"] = json.dumps(arguments)


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_tasks_with_a_countdown_do_not_stop_the_worker(shop, pool):
    del shop.environment["JOBS"]
    worker = shop.start(pool, concurrency=2, worker_prefetch_multiplier=1)
    for number in range(7):
        shop.send(f"later-{number}", task="add", countdown=1500)
    soon = shop.send("soon", 1, task="add", countdown=2)
    assert shop.send("now", 1, 2, task="add").get(60) == 3
    assert soon.get(60) == 1
    worker.terminate()
    until(lambda: not worker.alive, 60)
    with shop.client.connection_for_read() as connection:
        until(lambda: connection.default_channel.queue_declare("jobs", passive=True).message_count == 7)
    assert "Traceback" not in worker.text()


@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_jobs_do_not_stop_a_worker_with_the_harness_off(shop, kind):
    use_queue_type(shop, kind)
    worker = shop.start(concurrency=2, harness_enabled=False, worker_prefetch_multiplier=1)
    for number in range(5):
        shop.send(f"paid-{number}", task="pay")
    assert shop.send("plain", 1, 2, task="add").get(60) == 3
    shop.start()
    until(lambda: all(shop.state.fence(f"paid-{number}") == "done" for number in range(5)), 120)
    assert "Traceback" not in worker.text()


def test_prefetch_rises_for_bundles(shop, rabbitmq4):
    for number in range(400):
        shop.send(f"paid-{number}", task="pay", ignore_result=True)
    worker = shop.start(concurrency=2, worker_prefetch_multiplier=1)
    until(lambda: shop.state.fence("paid-399") == "done", 120)
    path = f"consumers/{shop.broker.rpartition('/')[2]}"

    def list_counts():
        return [each["prefetch_count"] for each in rabbitmq4.api("GET", path) if each["queue"]["name"] == "jobs"]

    until(lambda: len(counts := list_counts()) == 1 and counts[0] > 2, 30)
    assert "Traceback" not in worker.text()


def test_check_names_what_remains_of_the_limit(rabbitmq4, database):
    queues = [Queue("billing", queue_arguments={"x-single-active-consumer": True})]
    with checked_app(database, rabbitmq4.add_vhost("checked"), {"task_queues": queues}) as service:
        findings = service.report("--management", f"http://127.0.0.1:{rabbitmq4.http_port}")["findings"]
    warning, note = (each["what"] for each in findings if each["name"] == "fixed-prefetch")
    assert ("single active consumer" in warning, "without the harness" in note) == (True, True)
