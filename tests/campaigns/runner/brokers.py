"""The brokers that a campaign can run on. To add one, subclass `Broker` and list it in `BROKERS`."""

from __future__ import annotations

import json
from base64 import b64encode
from functools import cached_property
from http import HTTPStatus
from typing import Any, ClassVar, Self
from urllib.error import HTTPError
from urllib.parse import quote, urlsplit
from urllib.request import Request

import pytest
from tenacity import retry, retry_if_exception, stop_after_attempt, wait_fixed

from tests.rigs.queues import messages
from tests.rigs.servers import Servers, Service, Valkey, rabbitmq_missing, run_sql
from tests.rigs.urls import read_url


class Broker:
    """An empty broker. With `private`, it has a server of its own, which a campaign may restart."""

    url: str
    #: The private server, if there is one.
    server: Service | None = None
    #: Whether a restart loses its messages.
    is_volatile = False
    #: Celery settings that an app needs on it, such as for priorities.
    settings: ClassVar[dict[str, Any]] = {}

    def __init__(self, servers: Servers, *, private: bool = False) -> None:
        self.servers = servers

    @property
    def source_url(self) -> str | None:
        """The broker of another system's queue, if that cannot be this one."""
        return None

    def use(self, database: str) -> Self:
        """Note the URL of the harness's database, and return this broker."""
        self.database = database
        return self

    @staticmethod
    def explain_missing() -> str | None:
        """Return how to install the broker, or None if it is available."""
        return None

    def count(self, queue: str) -> int:
        """Count the queue's ready and unacknowledged messages."""
        raise NotImplementedError

    def start(self) -> None:
        """Start the private server after it has been stopped."""
        assert self.server is not None, "only a private server can be restarted"
        self.server.start()
        self.url = self.server.url

    def close(self) -> None:
        if self.server is not None:
            self.servers.discard(self.server)


class Redis(Broker):
    def __init__(self, servers: Servers, *, private: bool = False) -> None:
        super().__init__(servers)
        self.server = servers.own_redis() if private else None
        self.url = self.server.url if self.server else servers.redis_url()

    def count(self, queue: str) -> int:
        return messages(self.url, queue)


class VolatileRedis(Redis):
    """A Redis without persistence. Its server is always private."""

    server: Valkey
    is_volatile = True

    def __init__(self, servers: Servers, *, private: bool = True) -> None:
        super().__init__(servers, private=True)
        self._disable_persistence()

    def start(self) -> None:
        super().start()
        self._disable_persistence()

    def _disable_persistence(self) -> None:
        with self.server.client() as client:
            client.config_set("appendonly", "no")


class RabbitMQ(Broker):
    explain_missing = staticmethod(rabbitmq_missing)

    def __init__(self, servers: Servers, *, private: bool = False) -> None:
        super().__init__(servers)
        self.server = servers.own_rabbitmq() if private else None
        self.url = self.server.url if self.server else servers.rabbitmq_url()

    def count(self, queue: str) -> int:
        if self.server:
            api = f"http://harness:{self.server.password}@127.0.0.1:{self.server.http_port}/api/"
        else:
            api = self.servers.rabbitmq_api()
        found = [one for one in list_queues(api, self.url) if one["name"] == queue]
        return messages(self.url, queue) + sum(int(one.get("messages_unacknowledged", 0)) for one in found)

    def close(self) -> None:
        super().close()
        if self.server is None:
            self.servers.close_rabbitmq_url(self.url)


class NoBroker(Broker):
    """`harness://`. Sources read their queues from a Redis."""

    url = "harness://"
    settings: ClassVar[dict[str, Any]] = {"broker_transport_options": {"priority_order": "highest_first"}}

    @cached_property
    def source_url(self) -> str:
        return self.servers.redis_url()

    def count(self, queue: str) -> int:
        """Count the queue's due messages. Campaigns look for the rows of jobs themselves."""
        rows = run_sql(
            self.database, "SELECT queue FROM core.inbox WHERE service LIKE '%/outbox' AND available_at < now()"
        )
        return rows.count((queue,)) + messages(self.source_url, queue)


BROKERS: dict[str, type[Broker]] = {"rabbitmq": RabbitMQ, "redis": Redis, "postgresql": NoBroker}
#: Only for campaigns that expect to lose messages.
VOLATILE: dict[str, type[Broker]] = {"redis that forgets": VolatileRedis}
_MARKS = {"rabbitmq": pytest.mark.rabbitmq, "redis": pytest.mark.redis}
#: Runs a test once for each name in `BROKERS`, as the parameter `broker`.
each_broker = pytest.mark.parametrize("broker", [pytest.param(name, marks=_MARKS.get(name, ())) for name in BROKERS])


def get_broker(name: str) -> type[Broker]:
    return (BROKERS | VOLATILE)[name]


def _is_server_error(error: BaseException) -> bool:
    return isinstance(error, HTTPError) and error.code == HTTPStatus.INTERNAL_SERVER_ERROR


@retry(retry=retry_if_exception(_is_server_error), stop=stop_after_attempt(5), wait=wait_fixed(0.2), reraise=True)
def list_queues(api: str, broker_url: str) -> list[dict[str, Any]]:
    """Return the queues of a virtual host from RabbitMQ's management API, whose URL includes the credentials.

    That API occasionally answers 500, which says nothing about the harness.
    """
    # urllib does not accept credentials in a URL.
    parts = urlsplit(api)
    vhost = quote(urlsplit(broker_url).path.lstrip("/") or "/", safe="")
    url = f"{parts.scheme}://{parts.hostname}:{parts.port}{parts.path}queues/{vhost}"
    login = b64encode(f"{parts.username}:{parts.password}".encode()).decode()
    return list(json.loads(read_url(Request(url, headers={"Authorization": f"Basic {login}"}))))
