"""Run a service with a real worker, Prometheus and an alert webhook."""

from __future__ import annotations

import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from harness.db.database import Database
from harness.dev.process import free_port
from harness.maintenance.replay import replay_many
from harness.outcomes.outcome import Events
from harness.store.store import Store
from tests.rigs.alert_receivers import Receiver, Request
from tests.rigs.forked import Forked
from tests.rigs.prometheus import Prometheus
from tests.rigs.servers import Servers
from tests.rigs.workers import ROOT, ForkedWorker, State, client, until

PENDING = 'sum(harness_dead_letters{status="pending_review"})'


@dataclass
class AlertCounts:
    """A run's results: the alerts that the webhook saw `opened`, `closed` or `duplicated`."""

    rounds: int
    opened: int = 0
    closed: int = 0
    duplicated: int = 0
    gauge_after_drain: float | None = None
    #: Seconds from the first failure until the webhook was notified, and until the Prometheus rule fired.
    seconds: list[tuple[float, float]] = field(default_factory=list)

    @property
    def lost(self) -> int:
        return 2 * self.rounds - self.opened - self.closed

    def count(self, hook: Receiver) -> None:
        """Count each alert's opening and closing. A repeat with the same key is allowed."""
        notified = {
            (one.json["type"], one.json["data"]["alert"], one.headers["webhook-id"]) for one in _job_notifications(hook)
        }
        alerts = {(event, alert) for event, alert, _ in notified if event != "alert.updated"}
        self.opened = sum(event == "alert.opened" for event, _ in alerts)
        self.closed = sum(event == "alert.closed" for event, _ in alerts)
        self.duplicated = sum(event != "alert.updated" for event, *_ in notified) - len(alerts)


class Rig:
    """A worker, `harness metrics`, a webhook, and a Prometheus that scrapes both."""

    def __init__(self, servers: Servers, broker: str, folder: Path) -> None:
        self.stack, self.folder = ExitStack(), folder
        self.database = servers.databases().make()
        self.stack.callback(servers.databases().drop, self.database)
        self.state = State(self.database)
        self.stack.callback(self.state.close)
        self.hook = self.stack.enter_context(Receiver())
        port, worker_port = free_port(), free_port()
        settings = {
            "harness_watch": "worker",
            "harness_metrics_port": worker_port,
            "harness_alerts": [{"type": "webhook", "url": self.hook.url}],
        }
        self.worker = ForkedWorker(broker, self.database, folder / "worker.log", **settings)
        self.worker.launch()
        self.stack.callback(self.worker.end)
        arguments = ["-A", "tests.rigs.apps.standard", "harness", "metrics", "--port", str(port)]
        metrics = Forked(arguments, ROOT, self.worker.environment, folder / "metrics.log")
        self.stack.callback(metrics.kill)
        targets = [f"127.0.0.1:{port}", f"127.0.0.1:{worker_port}"]
        self.prometheus = self.stack.enter_context(Prometheus(folder / "prometheus", targets))
        self.sender = client(broker)
        self.stack.callback(self.sender.close)
        until(lambda: self.prometheus.value("sum(up)") == 2, 90, f"both are scraped, see {folder}")

    def round(self, number: int, deaths: int, counts: AlertCounts, *, faults: bool) -> None:
        """Fail a burst of jobs, and wait for the alert, the gauge and the Prometheus rule."""
        until(lambda: self.prometheus.value(PENDING) == 0, 60, "no dead letters")
        before, began = len(_job_notifications(self.hook)), time.monotonic()
        if faults:  # the channel fails at first, and the watch process is killed
            self.hook.answers += [503, "nothing"]
        for job in range(deaths):
            switch = str(self.folder / f"switch-{number}-{job}")
            self.sender.send_task("last_try", kwargs={"switch": switch}, task_id=f"job-{number}-{job}")
        if faults:
            until(lambda: self.hook.requests, 60)
            self._kill_watch()
        until(
            lambda: any(one.json["type"] == "alert.opened" for one in _job_notifications(self.hook)[before:]),
            120,
            "an alert",
        )
        notified = time.monotonic() - began
        until(lambda: self.prometheus.value(PENDING) == deaths, _timeout_for(deaths), "the gauge")
        until(lambda: "HarnessDeadLetters" in self.prometheus.firing(), 60, "the rule fires")
        counts.seconds.append((notified, time.monotonic() - began))

    def drain(self, counts: AlertCounts) -> None:
        """Replay all dead letters and wait for their alerts to close."""
        before, own = len(_job_notifications(self.hook)), Database(self.database)
        ids = [row.id for row in self.state.letters() if row.resolved_at is None]
        done = replay_many(own, Store.of("core"), "tests", ids, "ann", Events())
        own.dispose()
        assert done["replayed"] == len(ids)
        until(lambda: self.prometheus.value(PENDING) == 0, _timeout_for(len(ids)), "the gauge is back at 0")
        until(lambda: "HarnessDeadLetters" not in self.prometheus.firing(), 60, "the rule stops firing")
        until(
            lambda: any(one.json["type"] == "alert.closed" for one in _job_notifications(self.hook)[before:]),
            _timeout_for(len(ids)) + 60,  # when they have all run again
            f"the alert closes: {[one.json for one in self.hook.requests[-5:]]}",
        )
        counts.gauge_after_drain = self.prometheus.value(PENDING)

    def _kill_watch(self) -> None:
        """Kill the watch process, unless its replacement has yet to start."""
        with suppress(psutil.NoSuchProcess):
            self.worker.find_sidecar("watch").kill()


def _timeout_for(jobs: int) -> float:
    """Return a generous timeout, in seconds, for this many jobs."""
    return 60 + jobs / 10


def _job_notifications(hook: Receiver) -> list[Request]:
    """Return the notifications about the jobs' cause. Other alerts may open on a slow machine."""
    notified = list(hook.requests)
    own = {one.json["data"]["alert"] for one in notified if one.json["data"]["title"].startswith("last_try")}
    return [one for one in notified if one.json["data"]["alert"] in own]
