"""Checks of a RabbitMQ broker. Queues and policies are read from its management API."""

import contextlib
import json
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from dataclasses import replace
from http.client import HTTPException
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from kombu import Connection

from harness.core.text import basic_auth
from harness.ops.checks.facts import Facts, QueueFacts, RabbitMQ, UnconsumedQueue
from harness.ops.checks.finding import NOTE, Diagnosis, Observation, Severity, check

#: Ports of the management API, without and with TLS.
API_PORT = 15672
API_TLS_PORT = 15671
TIMEOUT = 3.0


def read(connection: Connection, queues: list[QueueFacts], api: str | None) -> RabbitMQ:
    """Read the broker's version and queues.

    Args:
        connection: An open connection.
        queues: The queues to look up.
        api: The management API's URL, with credentials if they differ from the broker's. Defaults to port 15672 on the
            broker's host, or to HTTPS on 15671 if the connection uses TLS, so that the password stays encrypted.
    """
    amqp = connection.connection
    version = str(amqp.server_properties.get("version", ""))
    numbers = tuple(int(part) for part in version.split("+")[0].split("-")[0].split(".") if part.isdigit())
    vhost = quote(connection.virtual_host or "/", safe="")
    found: dict[str, QueueFacts] = {}
    missing: list[str] = []
    problem = ""
    try:
        base, login = _api(connection, api)
    except ValueError as error:
        return RabbitMQ(numbers, {}, (), f"the URL of the management API is not valid ({error})")
    for queue in queues:
        try:
            seen = _get(base, login, f"{vhost}/{quote(queue.name, safe='')}", dict)
            found[queue.name] = _merge_server_state(queue, seen)
        except urllib.error.HTTPError as error:
            error.close()
            if error.code != 404:
                problem = f"{base} returned {error.code} {error.reason}"
                break
            missing.append(queue.name)
        except (OSError, ValueError, HTTPException) as error:
            problem = f"no management API at {base} ({getattr(error, 'reason', error)})"
            break
    unread = () if problem else tuple(_unread(base, login, vhost))
    return RabbitMQ(numbers, found, tuple(missing), problem, unread)


def _unread(base: str, login: str, vhost: str) -> Iterator[UnconsumedQueue]:
    """Yield the non-empty queues without a consumer, except Celery's delayed-delivery queues, which never have one."""
    with contextlib.suppress(OSError, ValueError, HTTPException):
        for queue in _get(base, login, f"{vhost}?columns=name,messages,consumers", list):
            if queue.get("messages") and not queue.get("consumers") and not queue["name"].startswith("celery_delayed_"):
                yield UnconsumedQueue(queue["name"], queue["messages"])


def _api(connection: Connection, url: str | None) -> tuple[str, str]:
    """Return the API's URL without its login, and the login."""
    login = f"{connection.userid or 'guest'}:{connection.password or 'guest'}"
    if not url:
        scheme, port = ("https", API_TLS_PORT) if connection.ssl else ("http", API_PORT)
        return f"{scheme}://{connection.hostname or 'localhost'}:{port}", login
    parts = urlsplit(url)
    given, at, host = parts.netloc.rpartition("@")
    return parts._replace(netloc=host).geturl().rstrip("/"), unquote(given) if at else login


def _get(base: str, login: str, path: str, kind: type) -> Any:
    """Fetch one or all queues of a virtual host. Raises ValueError unless the response is a `kind`."""
    request = urllib.request.Request(f"{base}/api/queues/{path}", headers={"Authorization": basic_auth(login)})
    # Connect directly, as to the broker, ignoring proxy settings.
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(request, timeout=TIMEOUT) as response:
        answer = json.loads(response.read())
    if not isinstance(answer, kind):
        raise ValueError("unexpected response")
    return answer


def _merge_server_state(queue: QueueFacts, seen: Mapping[str, Any]) -> QueueFacts:
    arguments: dict[str, Any] = dict(seen.get("arguments") or {})
    if seen.get("type"):
        arguments["x-queue-type"] = seen["type"]
    policy = seen.get("effective_policy_definition")
    for name, value in (dict(policy) if policy else {}).items():
        key = f"x-{name}"
        both = key in arguments and isinstance(value, int) and isinstance(arguments[key], int)
        if both:  # the stricter limit applies, and a negative one means none
            arguments[key] = min((limit for limit in (value, arguments[key]) if limit >= 0), default=-1)
        else:
            arguments.setdefault(key, value)
    return replace(
        queue,
        arguments=arguments,
        durable=bool(seen.get("durable", True)),
        exclusive=bool(seen.get("exclusive", False)),
        auto_delete=bool(seen.get("auto_delete", False)),
        policy=" + ".join(p for p in (seen.get("policy"), seen.get("operator_policy")) if p),
    )


@check(
    "`broker_transport_options['confirm_publish']` (RabbitMQ)",
    Diagnosis(
        Severity.warning,
        means="delay() returns before the broker has accepted the job, so a rejected job is lost silently. The relay "
        "is unaffected.",
        do="Remove the option. The harness enables publisher confirms by default.",
    ),
)
def publisher_confirms(facts: Facts) -> Iterator[Observation]:
    if facts.transport == "amqp" and not facts.transport_options.get("confirm_publish", True):
        yield "confirm_publish is off."


@check(
    "policies of RabbitMQ, read over its management API (`--management`)",
    Diagnosis(
        Severity.unknown,
        means="A policy may set limits on a queue that the configuration does not show.",
        do="Pass the management API's URL: celery -A yourapp harness check --management http://host:15672",
    ),
    part="rabbitmq",
)
def queue_policies(facts: Facts) -> Iterator[Observation]:
    server = facts.rabbitmq
    assert server is not None
    if server.api_problem:
        yield (
            f"RabbitMQ {server.version_text} is reachable, but the policies of its queues cannot be read: "
            f"{server.api_problem}. The other checks use the configured queue settings."
        )
    elif server.missing:
        yield NOTE, f"Queues that a worker has yet to declare: {', '.join(server.missing)}."


@check(
    "`queue=` and `task_routes` where jobs are sent; `task_queues`, `-Q` of the workers (RabbitMQ)",
    Diagnosis(
        Severity.warning,
        means="Any jobs in it will never run. Celery creates a queue for any name, including a misspelt one.",
        do="Correct the sender's queue name, and drain the queue with a worker's -Q. If it is not for jobs: --accept "
        "unread-queues.",
    ),
    part="rabbitmq",
)
def unread_queues(facts: Facts) -> Iterator[Observation]:
    assert facts.rabbitmq is not None
    for one in facts.rabbitmq.unread:
        yield f"No consumer reads the queue {one.queue!r}. Messages in it: {one.messages}."
