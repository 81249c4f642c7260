"""Broker scenarios. Each returns at the moment the service is back."""

import os
import signal
import time

from tests.campaigns.failover.rig import FailoverRig
from tests.campaigns.failover.servers import RedisNode, SentinelGroup, mock_sqs, sqs_options
from tests.rigs.rabbitmq4 import RabbitMQ4
from tests.rigs.workers import until

QUEUE = "queues/%2F/jobs"


def start_on_sentinel(rig: FailoverRig) -> SentinelGroup:
    group = SentinelGroup(rig, rig.folder)
    rig.start(group.url, broker_transport_options=group.options)
    return group


def start_rabbitmq(rig: FailoverRig, name: str = "a", seed: RabbitMQ4 | None = None) -> RabbitMQ4:
    node = rig.enter_context(RabbitMQ4(rig.folder / name, seed))
    rig.callback(node.kill)
    return node


def sentinel_killed_master(rig: FailoverRig) -> None:
    """The Redis master is killed and Sentinel promotes its replica."""
    group = start_on_sentinel(rig)
    group.master.kill()
    group.wait_for_promotion()


def sentinel_frozen_master(rig: FailoverRig) -> None:
    """The Redis master stops for good without closing its connections."""
    group = start_on_sentinel(rig)
    os.kill(group.master.pid, signal.SIGSTOP)
    group.wait_for_promotion()


def sentinel_no_replicas(rig: FailoverRig) -> None:
    """The master answers writes with NOREPLICAS for eight seconds."""
    group = start_on_sentinel(rig)
    group.master.ask("CONFIG", "SET", "min-replicas-to-write", 2)
    time.sleep(8)
    group.master.ask("CONFIG", "SET", "min-replicas-to-write", 1)


def wiped_broker(rig: FailoverRig) -> None:
    """Redis restarts empty and the operator runs `inbox resend`. Only enqueued jobs can survive this."""
    broker = rig.enter_context(RedisNode(rig.folder / "redis"))
    rig.enqueue_only = True
    rig.start(broker.url)
    for number in range(40):
        rig.enqueue(f"slow-{number}", seconds=0.5)
    until(lambda: broker.ask("LLEN", "jobs"), 30, "a backlog in the broker")
    broker.kill()
    broker.start()
    assert "due now" in rig.command("inbox", "resend")


def sqs_killed_worker(rig: FailoverRig) -> None:
    """On moto's SQS, one message is too large and a worker is killed."""
    rig.start(rig.enter_context(mock_sqs()), broker_transport_options=sqs_options(10))
    enqueue_oversized(rig, 300_000)
    rig.workers[0].kill()


def enqueue_oversized(rig: FailoverRig, characters: int) -> None:
    rig.enqueue("oversized", data="я" * characters, ordering_key="key")
    rig.enqueue("behind-oversized", ordering_key="key")
    rig.expected_dead.add("oversized")
    until(lambda: rig.sql("SELECT 1 FROM core.dead_letters"), 60, "the dead letter")


def rabbitmq_oversized_message(rig: FailoverRig) -> None:
    """JSON escaping turns 6 MB of Cyrillic into 18 MB, above RabbitMQ 4's limit."""
    rig.start(start_rabbitmq(rig).url)
    enqueue_oversized(rig, 3_000_000)


def rabbitmq_delivery_limit(rig: FailoverRig) -> None:
    """A database outage returns messages to a quorum queue more often than its default limit of 20 allows."""
    # The short hold turns hours of outage into seconds.
    rig.start(start_rabbitmq(rig).url, task_default_queue_type="quorum", harness_outage_hold=0.01)
    rig.postgres.stop()
    time.sleep(30)
    rig.postgres.start()


def rabbitmq_lost_leader(rig: FailoverRig) -> None:
    """A three-node cluster loses the node that leads the quorum queue and has all the connections."""
    leader = start_rabbitmq(rig)
    others = [start_rabbitmq(rig, name, leader) for name in "bc"]
    leader.api("PUT", QUEUE, {"durable": True, "arguments": {"x-queue-type": "quorum"}})
    until(lambda: len(leader.api("GET", QUEUE).get("online", ())) == 3, 60, "three members")
    assert leader.api("GET", QUEUE)["leader"] == leader.node
    rig.start(";".join(node.url for node in (leader, *others)), task_default_queue_type="quorum")
    leader.kill()


ON_RABBITMQ = (rabbitmq_oversized_message, rabbitmq_delivery_limit, rabbitmq_lost_leader)
SCENARIOS = (
    sentinel_killed_master,
    sentinel_frozen_master,
    sentinel_no_replicas,
    wiped_broker,
    sqs_killed_worker,
    *ON_RABBITMQ,
)
