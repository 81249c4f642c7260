"""Group 7: the broker or its connection fails during a job."""

from http import HTTPStatus
from urllib.error import HTTPError
from urllib.parse import quote

from redis import Redis

from tests.campaigns.failures.case import Case, Send
from tests.campaigns.failures.rig import Rig
from tests.rigs.workers import until

_OWN = frozenset({"broker"})
_SLOW = [Send("credit", {"pause": 3.0}), Send("credit", {"pause": 0.1}, 2)]


def _close_if_open(rig: Rig, name: str) -> bool:
    try:
        rig.api("DELETE", f"connections/{quote(name, safe='')}")
    except HTTPError as error:
        if error.code != HTTPStatus.NOT_FOUND:  # RabbitMQ goes on listing a connection for a while after its end
            raise
        return False
    return True


def close_connections(rig: Rig) -> None:
    """Make the broker close all of this case's connections."""
    rig.wait_until_running()
    if rig.amqp:
        listed = until(lambda: rig.api("GET", f"vhosts/{rig.vhost}/connections"), 20, "the connections are listed")
        closed = [one["name"] for one in listed if _close_if_open(rig, one["name"])]
        assert closed, "every listed connection had already ended"
    else:
        client = Redis.from_url(rig.url)
        database = rig.url.rpartition("/")[2]
        for one in client.client_list():
            if one["db"] == database:
                client.client_kill_filter(_id=one["id"])
        client.close()


def restart(rig: Rig) -> None:
    assert rig.server is not None
    rig.wait_until_running()
    rig.main(rig.server.restart)


def crash(rig: Rig) -> None:
    assert rig.server is not None
    rig.wait_until_running()
    rig.wait(1.2)  # until the append-only file has been flushed
    rig.server.kill()
    rig.main(rig.server.start)


def replica(rig: Rig) -> None:
    """Make the server a read-only replica for a while, as during a failover."""
    rig.wait_until_running()
    with Redis.from_url(rig.url) as client:
        client.execute_command("REPLICAOF", "127.0.0.1", "1")
        rig.wait(6)
        client.execute_command("REPLICAOF", "NO", "ONE")


def full(rig: Rig) -> None:
    """Make the server reject writes as out of memory for a while."""
    rig.wait_until_running()
    with Redis.from_url(rig.url) as client:
        client.config_set("maxmemory", "1")
        rig.wait(4)
        client.config_set("maxmemory", "0")


def rotate_password(rig: Rig) -> None:
    """Change the password for a while, as during a secret rotation."""
    rig.wait_until_running()
    with Redis.from_url(rig.url) as client:
        password = client.connection_pool.connection_kwargs["password"]
        client.config_set("requirepass", "another")
        for one in client.client_list():
            if one["id"] != str(client.client_id()):
                client.client_kill_filter(_id=one["id"])
        rig.wait(4)
        client.config_set("requirepass", password)


CASES = [
    Case(
        "connection lost in the work",
        7,
        "the broker closes every connection during a job",
        _SLOW,
        3,
        inject=close_connections,
        seconds=60,
    ),
    Case(
        "consumer time-out",
        7,
        "RabbitMQ closes the channel 2 s into an 8 s job",
        [Send("credit", {"pause": 8.0})],
        1,
        brokers=("rabbitmq",),
        own=frozenset({"broker", "consumer_timeout"}),
        seconds=80,
    ),
    Case(
        "visibility time-out",
        7,
        "the job takes 7 s and the visibility timeout is 2 s",
        [Send("credit", {"pause": 7.0})],
        1,
        brokers=("redis",),
        settings={
            "broker_transport_options": {
                "visibility_timeout": 2,
                "unacked_restore_interval": 1,
                "unacked_restore_throttle": 1,
            }
        },
        seconds=60,
    ),
    Case(
        "broker restarted",
        7,
        "graceful restart during a job",
        _SLOW,
        3,
        inject=restart,
        own=_OWN,
        seconds=90,
    ),
    Case("broker crashed", 7, "SIGKILL during a job", _SLOW, 3, inject=crash, own=_OWN, seconds=90),
    Case(
        "first URL is dead",
        7,
        "a list of two URLs, of which the first is unreachable",
        [Send(count=3), Send("once", {"note": "{file}"})],
        4,
        settings={"broker_url": ["{dead}", "{broker}"], "broker_connection_timeout": 1},
        seconds=60,
    ),
    Case(
        "first URL is dead, as one text",
        7,
        "two semicolon-separated URLs, of which the first is unreachable",
        [Send(count=3), Send("once", {"note": "{file}"})],
        4,
        settings={"broker_url": "{dead};{broker}", "broker_connection_timeout": 1},
        seconds=60,
    ),
    Case(
        "broker is a replica for a while",
        7,
        "writes fail with READONLY for 6 s",
        _SLOW,
        3,
        inject=replica,
        own=_OWN,
        brokers=("redis",),
        seconds=60,
    ),
    Case(
        "broker's memory is full",
        7,
        "writes fail with OOM for 4 s",
        _SLOW,
        3,
        inject=full,
        own=_OWN,
        brokers=("redis",),
        seconds=60,
    ),
    Case(
        "broker refuses the password",
        7,
        "for 4 s",
        _SLOW,
        3,
        inject=rotate_password,
        own=_OWN,
        brokers=("redis",),
        seconds=60,
    ),
]
