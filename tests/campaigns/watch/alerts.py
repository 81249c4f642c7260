"""Create and resolve dead letters while watch processes are killed and channels fail, then account for every alert."""

from __future__ import annotations

import multiprocessing
import os
import random
import threading
import time
from collections import Counter, defaultdict
from dataclasses import astuple, dataclass
from typing import Any

from celery import Celery

from harness.app import Harness
from harness.failures.policy import backoff
from harness.ops.alerts import alerter as alerts
from harness.ops.alerts import channels, notifications
from harness.ops.alerts import queries as stored
from harness.ops.metrics import collector as metrics
from harness.ops.watch import Routine, watch
from tests.rigs.alert_receivers import Answer, BetterStack, Receiver, Request
from tests.rigs.dead_letters import SERVICE, Place
from tests.rigs.workers import until

WATCHERS, CAUSES = 3, 8


@dataclass
class Result:
    """Counts of alerts `opened` and `closed`, and of notifications that a channel `lost` or got twice."""

    opened: int = 0
    closed: int = 0
    lost: int = 0
    duplicated: int = 0
    gauge_after_drain: float = 0.0

    @property
    def is_good(self) -> bool:
        return self.opened == self.closed > 0 and astuple(self)[2:] == (0, 0, 0.0)


def harness_for(url: str, hook: str = "", stack: str = "") -> Harness:
    to = [
        {"type": "webhook", "url": hook},
        {"type": "betterstack", "url": stack, "token": "$TOKEN", "email": "ops@example.com"},
    ]
    app = Celery(SERVICE, broker="memory://", set_as_current=False)
    return Harness(app, database_url=url, sentry=False, alerts=to if hook else [])


def watcher(url: str, hook: str, stack: str) -> None:
    """Run a watch process with shortened intervals."""
    os.environ["TOKEN"] = "the-token"
    alerts.WAIT, notifications.UPDATE_EVERY = backoff(base=0.1, cap=1), 0.5
    alerts.LEASE = stored.LEASE = 8  # type: ignore[attr-defined]
    channels.IO_TIMEOUT, channels.RESPONSE_TIMEOUT, channels.SEARCH_TIMEOUT = 1.0, 2.0, 2.0
    watch(harness_for(url, hook, stack), threading.Event(), (Routine("alerts", 0.2, alerts.watch_alerts),))


class Flaky:
    """Makes a receiver reject some requests and drop the responses to others while `is_failing` is set."""

    def __init__(self, receiver: Receiver, rng: random.Random) -> None:
        self.rng, self.act, self.is_failing = rng, receiver.answer, True
        self.taken: list[Request] = []
        receiver.answer = self

    def __call__(self, request: Request) -> Answer:
        luck = self.rng.random() if self.is_failing else 1.0
        if luck < 0.2:
            return 503
        answer = self.act(request)
        self.taken.append(request)
        return "nothing" if luck < 0.4 else answer


def campaign(url: str, seconds: float, seed: int) -> Result:
    """Run the campaign on an empty, migrated database."""
    rng, place = random.Random(seed), Place(url)
    context = multiprocessing.get_context("forkserver")
    with Receiver() as hook, BetterStack() as stack:
        flaky = [Flaky(hook, rng), Flaky(stack, rng)]
        running: list[Any] = []

        def start() -> None:
            running.append(context.Process(target=watcher, args=(url, hook.url, stack.url), daemon=True))
            running[-1].start()

        for _ in range(WATCHERS):
            start()
        opened = _disturb(place, rng, seconds, running, start)
        for each in flaky:
            each.is_failing = False
        _close(place, None)
        left = "SELECT (SELECT count(*) FROM core.alerts WHERE closed_at IS NULL) + "
        left += "(SELECT count(*) FROM core.alert_deliveries WHERE sent_at IS NULL)"
        until(lambda: place.one(left) == 0, 90, "all notifications are delivered")
        for process in running:
            process.kill()
            process.join()
        result = _account(place, flaky[0].taken, stack, opened)
    service = metrics.ServiceMetrics(harness_for(url))
    lines = metrics.exposition(service).decode().splitlines()
    result.gauge_after_drain = sum(
        float(line.split()[-1]) for line in lines if line.startswith("harness_dead_letters{")
    )
    place.database.dispose()
    return result


def _disturb(place: Place, rng: random.Random, seconds: float, running: list[Any], start: Any) -> int:
    """Create and discard dead letters while killing watch processes. Return the expected number of alerts."""
    end, opened, number = time.monotonic() + seconds, 0, 0
    is_open = dict.fromkeys((f"task{each}" for each in range(CAUSES)), False)
    seen = """
        SELECT c.task FROM core.alerts a JOIN core.causes c ON a.subject = 'cause:' || c.id WHERE a.closed_at IS NULL"""
    while time.monotonic() < end:
        task = rng.choice(list(is_open))
        # A cause that opens and closes between two polls raises no alert, so wait until each change is seen.
        if is_open[task] == (task in {row[0] for row in place.run(seen)}):
            if is_open[task] and rng.random() < 0.6:
                _close(place, task)
                is_open[task] = False
            else:
                opened += not is_open[task]
                is_open[task] = True
                for _ in range(rng.randint(1, 5)):
                    number += 1
                    place.dead(f"job-{number}", task=task)
        if rng.random() < 0.1:
            victim = running.pop(rng.randrange(len(running)))
            victim.kill()
            victim.join()
            start()
        time.sleep(0.05)
    wanted = {task for task, dead in is_open.items() if dead}
    until(lambda: {row[0] for row in place.run(seen)} == wanted, 60, "the last changes are seen")
    return opened


def _close(place: Place, task: str | None) -> None:
    place.run(
        "UPDATE core.dead_letters SET status = 'discarded', reviewer = 'ann', discard_reason = 'no need', "
        "resolved_at = now() WHERE resolved_at IS NULL AND (CAST(:task AS text) IS NULL OR task = :task)",
        task=task,
    )


def _account(place: Place, taken: list[Request], stack: BetterStack, opened: int) -> Result:
    keys = [row[0] for row in place.run("SELECT key FROM core.alerts")]
    closed = place.one("SELECT count(*) FROM core.alerts WHERE closed_at IS NOT NULL")
    result = Result(len(keys), closed, lost=max(0, opened - len(keys)))
    notified: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
    for request in taken:
        notified[request.json["data"]["alert"], request.json["type"]].add(request.headers["webhook-id"])
    incidents = Counter(each["attributes"]["metadata"]["harness_alert"][0]["value"] for each in stack.incidents)
    for key in keys:
        for event in ("alert.opened", "alert.closed"):
            result.lost += not notified[key, event]
            result.duplicated += len(notified[key, event]) > 1
        result.lost += not incidents[key]
        result.duplicated += incidents[key] > 1
    result.lost += stack.open
    return result
