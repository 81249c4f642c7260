"""Quorum queues, Sentinel, Redis Cluster and SQS, with real workers where they matter."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
from redis.exceptions import ConnectionError as RedisConnectionError
from sqlalchemy.orm import Session

from harness.arguments import marks
from harness.dev.process import free_port
from harness.ops.checks.facts import QueueFacts
from harness.ops.checks.rabbitmq import _merge_server_state
from harness.worker.sidecars.relay import build_relay
from tests.campaigns.failover.servers import RedisNode, SentinelGroup, mock_sqs, sqs_options
from tests.jobs.payloads.cases import Update
from tests.ops.checks.rig import checked_app
from tests.ops.jobs.hanging import open_site
from tests.rigs.proxy import Proxy
from tests.rigs.servers import Postgres, Servers
from tests.rigs.supervisor import supervised
from tests.rigs.workers import ForkedWorker, State, client, until

pytestmark = pytest.mark.slow


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


@pytest.fixture
def state(database: str, stack: ExitStack) -> State:
    made = State(database)
    stack.callback(made.close)
    return made


def test_job_survives_the_delivery_limit_during_an_outage(
    rabbitmq_url: str, own_postgres: Postgres, own_database: str, tmp_path: Path, stack: ExitStack, servers: Servers
) -> None:
    policy = {"pattern": "^jobs$", "definition": {"delivery-limit": 3}}
    servers.rabbitmq().api("PUT", f"policies/{rabbitmq_url.rpartition('/')[2]}/limit", policy)
    state, sender = State(own_database), stack.enter_context(client(rabbitmq_url))
    stack.callback(state.close)
    sender.conf.task_default_queue_type = "quorum"
    worker = ForkedWorker(
        rabbitmq_url, own_database, tmp_path / "log", task_default_queue_type="quorum", harness_outage_hold=0.01
    )
    stack.callback(worker.end)
    worker.start()
    own_postgres.stop()
    sender.send_task("credit", task_id="held")
    until(lambda: worker.text().count("credit[held] received") > 8, 60, "more deliveries than the limit")
    own_postgres.start()
    until(lambda: state.settled("held"), 60)
    assert state.effects("held") == 1


def test_worker_reconnects_while_its_control_queue_is_locked(
    rabbitmq_url: str, database: str, state: State, tmp_path: Path, stack: ExitStack
) -> None:
    sender, proxy = stack.enter_context(client(rabbitmq_url)), Proxy(rabbitmq_url)
    stack.callback(proxy.close)
    worker = ForkedWorker(proxy.url, database, tmp_path / "log", concurrency=1)
    stack.callback(worker.end)
    process = worker.start().process
    assert process is not None
    os.kill(process.pid, signal.SIGSTOP)
    proxy.cut_all()
    with sender.connection_for_write() as holder:

        def take_queue() -> Any:
            with suppress(*holder.channel_errors):
                return holder.channel().queue_declare(f"tests{id(worker)}@test.celery.pidbox", exclusive=True)
            return None

        until(take_queue)
        os.kill(process.pid, signal.SIGCONT)
        sender.send_task("credit", task_id="after")
        until(lambda: state.settled("after"), 60)
        worker.wait_for_log("Remote control is unavailable")
    until(lambda: sender.control.ping(timeout=2, limit=1), 60)


@pytest.mark.parametrize(("policy", "argument", "effective"), [(-1, 3, 3), (3, -1, 3), (-1, -1, -1), (5, 3, 3)])
def test_negative_delivery_limit_does_not_override_a_finite_one(policy: int, argument: int, effective: int) -> None:
    seen = {"arguments": {"x-delivery-limit": argument}, "effective_policy_definition": {"delivery-limit": policy}}
    assert _merge_server_state(QueueFacts("q"), seen).arguments["x-delivery-limit"] == effective


def test_connection_leaves_a_frozen_master(database: str, tmp_path: Path, stack: ExitStack) -> None:
    group = SentinelGroup(stack, tmp_path)
    options = {"broker_transport_options": group.options | {"socket_timeout": 120}}
    service = stack.enter_context(checked_app(database, group.url, options))
    assert not build_relay(service.harness).dispatcher.terms.highest_first
    assert service.app.conf.broker_channel_error_retry
    channel = stack.enter_context(service.app.connection_for_write()).default_channel
    os.kill(group.master.pid, signal.SIGSTOP)
    with pytest.raises(RedisConnectionError, match="Sentinel has replaced the master"):
        channel.client.ping()
    assert channel.client.info()["tcp_port"] == group.replica.port


def test_redis_cluster_fails_the_check_and_stops_the_worker(database: str, tmp_path: Path, stack: ExitStack) -> None:
    node = stack.enter_context(RedisNode(tmp_path / "node", f"cluster-enabled yes\ncluster-port {free_port()}"))
    node.ask("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    until(lambda: "state changed: ok" in node.log.read_text())
    with checked_app(database, node.url) as service:
        assert service.findings()["redis-cluster"]["verdict"] == "broken"
    worker = ForkedWorker(node.url, database, tmp_path / "log", concurrency=1)
    stack.callback(worker.end)
    assert worker.launch().wait(90) == 1
    worker.wait_for_log("Redis Cluster, which is not supported")


@pytest.mark.filterwarnings("ignore")
def test_sqs_crash_loop_becomes_a_dead_letter(database: str, state: State, tmp_path: Path, stack: ExitStack) -> None:
    url, options = stack.enter_context(mock_sqs()), sqs_options(visibility_timeout=1)
    sender = stack.enter_context(client(url))
    sender.conf.broker_transport_options = options
    sender.send_task("kills_worker", task_id="killer")
    settings: Any = {"broker_transport_options": options, "harness_max_deliveries": 2, "harness_relay": "off"}
    worker = ForkedWorker(url, database, tmp_path / "log", concurrency=1, environment={"ODD_JOBS": "1"}, **settings)
    stack.callback(worker.end)
    worker.launch()
    with supervised(worker):
        assert until(lambda: state.letter("killer"), 120).reason == "crashed"


@pytest.mark.filterwarnings("ignore")
def test_sqs_worker_survives_server_errors_and_timeouts(database, state, tmp_path, stack, monkeypatch):
    from moto.sqs.responses import SQSResponse

    statuses, receive = [408, 500, 502, 503, 504], SQSResponse.receive_message
    monkeypatch.setattr(
        SQSResponse, "receive_message", lambda self: ("", {"status": statuses.pop()}) if statuses else receive(self)
    )
    url, options = stack.enter_context(mock_sqs()), sqs_options(30)
    sender = stack.enter_context(client(url))
    sender.conf.broker_transport_options = options
    sender.send_task("credit", task_id="after")
    worker = ForkedWorker(url, database, tmp_path / "log", concurrency=1, broker_transport_options=options)
    stack.callback(worker.end)
    worker.start()
    until(lambda: state.settled("after"), 60)
    assert (statuses, worker.text().count("Could not poll the SQS queue")) == ([], 1)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_sqs_worker_polls_again_after_a_rejection(pool, database, tmp_path, stack, monkeypatch):
    from moto.sqs.responses import SQSResponse

    statuses, receive = [400, 403], SQSResponse.receive_message
    denied = '{"__type": "AccessDenied", "message": "hunter2"}'
    monkeypatch.setattr(
        SQSResponse, "receive_message", lambda self: (denied, {"status": statuses.pop()}) if statuses else receive(self)
    )
    url, options = stack.enter_context(mock_sqs()), sqs_options(30)
    site = stack.enter_context(
        open_site(url, database, tmp_path, pool=pool, concurrency=1, broker_transport_options=options)
    )
    site.shell.app.conf.broker_transport_options = options
    site.wait_until_done(site.send("own_commits"))
    [warning] = [line for line in site.worker.text().splitlines() if "Could not poll the SQS queue" in line]
    assert (statuses, "AccessDenied" in warning, "hunter2" in warning) == ([], True, False)


@pytest.mark.filterwarnings("ignore")
def test_sqs_takes_many_partly_set_models_only_with_compression(database: str, stack: ExitStack) -> None:
    conf = {"broker_transport_options": sqs_options(30)}
    harness = stack.enter_context(checked_app(database, stack.enter_context(mock_sqs()), conf)).harness

    @harness.job(shared=False, queue="imports")
    def load(rows: list[Update]) -> None: ...

    rows = [Update(name=str(n)) for n in range(5000)]
    with pytest.raises(Exception, match="must be shorter"):
        load.delay(rows)
    load.apply_async((rows,), compression="zlib")
    message = stack.enter_context(harness.app.connection_for_read()).default_channel.basic_get("imports", no_ack=True)
    (received,), _ = load.spec.signature.validate(*marks.attach(*message.decode()))
    assert [row.model_fields_set for row in received] == [{"name"}] * len(rows)


@pytest.mark.filterwarnings("ignore")
def test_sqs_relay_keeps_the_group_and_dead_letters_oversized_messages(
    database: str, state: State, stack: ExitStack
) -> None:
    route = {"queue": "orders.fifo", "MessageGroupId": "acme", "MessageDeduplicationId": "same"}
    conf = {"broker_transport_options": sqs_options(30), "task_routes": {"note": route}}
    harness = stack.enter_context(checked_app(database, stack.enter_context(mock_sqs()), conf)).harness

    @harness.job(name="note", shared=False)
    def note(text: str) -> None: ...

    with Session(harness.database.engine) as session, session.begin():
        harness.enqueue(session, note, text="я" * 200_000, job_id="large", ordering_key="key")
        harness.enqueue(session, note, text="behind it", ordering_key="key")
        harness.enqueue(session, note, text="in the same batch")
    relay: Any = build_relay(harness)
    stack.callback(relay.dispatcher.outlet.publish.close)
    relay.step()
    relay.step()
    assert [(letter.job_id, letter.reason) for letter in state.letters()] == [("large", "broker")]
    sqs = stack.enter_context(harness.app.connection_for_read()).default_channel.sqs()
    queue = sqs.get_queue_url(QueueName="orders.fifo")["QueueUrl"]
    messages = sqs.receive_message(QueueUrl=queue, MaxNumberOfMessages=10, AttributeNames=["All"])["Messages"]
    assert [message["Attributes"]["MessageGroupId"] for message in messages] == ["acme", "acme"]


@pytest.mark.filterwarnings("ignore")
def test_check_reads_the_sqs_queues_own_visibility_timeout(database, stack):
    conf = {"broker_transport_options": sqs_options(visibility_timeout=600)}
    service = stack.enter_context(checked_app(database, stack.enter_context(mock_sqs()), conf))
    assert service.findings()["visibility-timeout"]["verdict"] == "ok", "kombu will create the queue"
    client = stack.enter_context(service.app.connection_for_read()).default_channel.sqs()
    client.create_queue(QueueName="billing", Attributes={"VisibilityTimeout": "30"})
    assert "redelivers after 30 s" in service.findings()["visibility-timeout"]["what"]
