"""The broker queues of a service."""

import json
import logging
import threading
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from harness.brokers.connection import get_queue_length
from harness.brokers.messages import GENERATION, SENT_AT, parse_timestamp
from harness.runtime import Runtime

#: Seconds that a caller waits for the broker.
BROKER_TIMEOUT = 2.0
#: Bounds the threads that an unresponsive broker can tie up.
_probes = threading.BoundedSemaphore(4)


@dataclass(frozen=True, slots=True)
class QueueStats:
    """A queue's number of ready messages and the age in seconds of its oldest. None means unknown."""

    name: str
    depth: int | None = None
    oldest: float | None = None


def get_queue_names(harness: Runtime) -> list[str]:
    """Return the queues that the app declares or routes its tasks to."""
    return sorted({*harness.app.amqp.queues, *get_routed_queues(harness, [*harness.app.tasks.values()])})


def get_routed_queues(harness: Runtime, tasks: Iterable[Any]) -> set[str]:
    """Return the queues that these tasks are routed to by default."""
    app, names = harness.app, set[str]()
    for task in tasks:
        with suppress(Exception):  # a custom router may need the arguments
            queue = app.amqp.router.route(dict(task._get_exec_options()), task.name, task_type=task)["queue"]
            names.add(getattr(queue, "name", queue))
    return names


def measure_queues(harness: Runtime, names: Iterable[str]) -> list[QueueStats]:
    """Query the broker without consuming anything. Never raises, and returns within `BROKER_TIMEOUT`."""
    stats = {name: QueueStats(name) for name in sorted(names)}

    def probe() -> None:
        try:
            with harness.app.connection_for_read(connect_timeout=BROKER_TIMEOUT) as connection:
                connection.ensure_connection(max_retries=1, interval_start=0, timeout=BROKER_TIMEOUT)
                channel = connection.channel()
                for name in stats:
                    with suppress(*connection.channel_errors):
                        depth = get_queue_length(channel, name)
                        stats[name] = QueueStats(name, depth, _peek_oldest(channel, name) if depth else 0.0)
        except Exception as error:  # each transport has its own
            logging.getLogger("harness").debug("Cannot measure the queues: %s", type(error).__name__)
        finally:
            _probes.release()

    if _probes.acquire(blocking=False):
        thread = threading.Thread(target=probe, daemon=True)
        thread.start()
        thread.join(BROKER_TIMEOUT)
    return [*stats.values()]


def _peek_oldest(channel: Any, queue: str) -> float | None:
    """Return the age of the next message in a Redis queue. Other brokers cannot peek."""
    waits = []
    for priority in getattr(channel, "priority_steps", ()):
        with suppress(Exception):  # an empty list, a foreign message, or an ACL without LINDEX
            raw = channel.client.lindex(channel.global_keyprefix + channel._q_for_pri(queue, priority), -1)
            waits.append(get_wait(json.loads(raw)["headers"], time.time()))
    return max((wait for wait in waits if wait is not None), default=None)


def get_wait(headers: Mapping[str, Any], until: float) -> float | None:
    """Return how long a message was queued by the timestamp `until`. Unknown for retries and scheduled jobs."""
    sent = None if GENERATION in headers or headers.get("eta") else parse_timestamp(headers.get(SENT_AT))
    return None if sent is None else max(0.0, until - sent.timestamp())
