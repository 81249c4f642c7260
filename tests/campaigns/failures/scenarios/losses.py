"""Group 15: the broker loses messages. With the harness, the jobs are enqueued and remain in the inbox."""

from tests.campaigns.failures.case import Action, Case, Send
from tests.campaigns.failures.rig import QUEUE, Rig
from tests.rigs.raw_messages import RawBroker


def purge(rig: Rig) -> None:
    """Purge the queue while one job runs and others wait."""
    rig.wait_until_running()
    rig.wait(0.5)
    raw_broker = RawBroker(rig.url)
    raw_broker.channel.queue_purge(QUEUE)
    raw_broker.close()


def flush(rig: Rig) -> None:
    rig.wait_until_running()
    rig.wait(0.5)
    raw_broker = RawBroker(rig.url)
    raw_broker.channel.client.flushdb()
    raw_broker.close()


def delete(rig: Rig) -> None:
    rig.wait_until_running()
    rig.wait(0.5)
    rig.api("DELETE", f"queues/{rig.vhost}/{QUEUE}")


def policy(**definition: object) -> Action:
    """Apply a RabbitMQ policy to all queues while the worker runs."""

    def put(rig: Rig) -> None:
        data = {"pattern": ".*", "definition": {key.replace("_", "-"): value for key, value in definition.items()}}
        rig.api("PUT", f"policies/{rig.vhost}/losing", data | {"apply-to": "queues"})

    return put


def no_policy(rig: Rig) -> None:
    rig.api("DELETE", f"policies/{rig.vhost}/losing")


def disable_persistence(rig: Rig) -> None:
    client = RawBroker(rig.url).channel.client
    client.config_set("appendonly", "no")
    client.config_set("save", "")


def crash(rig: Rig) -> None:
    assert rig.server is not None
    rig.wait_until_running()
    rig.wait(0.5)
    rig.server.kill()
    rig.main(rig.server.start)


_SLOW = [Send("credit", {"pause": 1.5}, 6)]

CASES = [
    Case(
        "messages with a time to live",
        15,
        "a policy lets messages expire after 200 ms, with jobs in the queue",
        _SLOW,
        6,
        before=policy(message_ttl=200),
        after=no_policy,
        enqueue=True,
        brokers=("rabbitmq",),
        seconds=90,
    ),
    Case(
        "queue with a length limit",
        15,
        "a policy lets the queue drop all but one message",
        _SLOW,
        6,
        before=policy(max_length=1),
        after=no_policy,
        enqueue=True,
        brokers=("rabbitmq",),
        seconds=90,
    ),
    Case(
        "crash without persistence",
        15,
        "SIGKILL to a server without persistence",
        _SLOW,
        6,
        before=disable_persistence,
        inject=crash,
        enqueue=True,
        own=frozenset({"broker"}),
        brokers=("redis",),
        seconds=90,
    ),
    Case(
        "queue emptied",
        15,
        "queue.purge, or FLUSHDB, with jobs in it",
        _SLOW,
        6,
        inject=purge,
        enqueue=True,
        brokers=("rabbitmq",),
        seconds=60,
    ),
    Case(
        "database flushed",
        15,
        "FLUSHDB with jobs in it",
        _SLOW,
        6,
        inject=flush,
        enqueue=True,
        brokers=("redis",),
        seconds=60,
    ),
    Case(
        "queue deleted",
        15,
        "the queue is deleted while the worker consumes it",
        _SLOW,
        6,
        inject=delete,
        enqueue=True,
        brokers=("rabbitmq",),
        seconds=60,
    ),
]
