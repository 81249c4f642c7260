"""Count the messages left in a broker, including unacknowledged ones."""

from __future__ import annotations

import json
import urllib.request
from typing import Any
from urllib.parse import quote, urlsplit

from tests.rigs.queues import messages
from tests.rigs.servers import RabbitMQ, Servers, Service, Valkey


class Broker:
    """A RabbitMQ virtual host or Redis database. `api` is the management API's URL, with credentials."""

    def __init__(self, kind: str, url: str, api: str = "") -> None:
        self.kind, self.url, self.api = kind, url, api

    @classmethod
    def on_shared(cls, servers: Servers, kind: str) -> Broker:
        """Create a fresh virtual host or database on the shared server."""
        if kind == "rabbitmq":
            return cls(kind, servers.rabbitmq_url(), servers.rabbitmq_api())
        return cls(kind, servers.redis_url())

    @classmethod
    def of(cls, server: Service) -> Broker:
        """Use the default virtual host or database of a private server."""
        if isinstance(server, RabbitMQ):
            return cls("rabbitmq", server.url, f"http://harness:{server.password}@127.0.0.1:{server.http_port}/api/")
        assert isinstance(server, Valkey)
        return cls("redis", server.url)

    def left(self, queue: str) -> int:
        """Count the queue's ready and unacknowledged messages."""
        ready = messages(self.url, queue)  # on Redis, this includes unacknowledged messages
        if self.kind == "redis":
            return ready
        return ready + sum(int(one.get("messages_unacknowledged", 0)) for one in self.queues() if one["name"] == queue)

    def queues(self) -> list[dict[str, Any]]:
        """Return the queues from RabbitMQ's management API."""
        # urllib does not accept credentials in a URL.
        parts = urlsplit(self.api)
        vhost = quote(urlsplit(self.url).path.lstrip("/") or "/", safe="")
        url = f"{parts.scheme}://{parts.hostname}:{parts.port}{parts.path}queues/{vhost}"
        passwords = urllib.request.HTTPPasswordMgrWithPriorAuth()
        passwords.add_password(None, url, parts.username or "", parts.password or "", is_authenticated=True)
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPBasicAuthHandler(passwords)
        )
        with opener.open(url, timeout=20) as answer:
            return list(json.load(answer))
