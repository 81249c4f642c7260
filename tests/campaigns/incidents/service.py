"""A running service with private servers, a webhook and an outside monitor."""

from __future__ import annotations

import time
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

from celery import Celery

from harness import Harness
from tests.campaigns.incidents.times import MARGIN
from tests.rigs.alert_receivers import Receiver
from tests.rigs.forked import Forked, celery
from tests.rigs.servers import Databases, Servers, run_sql
from tests.rigs.workers import ROOT, ForkedWorker

APP = "tests.campaigns.incidents.app"
#: Seconds to wait for anything that must happen.
TIMEOUT = 180 + 6 * MARGIN


@dataclass(frozen=True)
class Setup:
    kind: str
    broker: str
    workers: int

    def __str__(self) -> str:
        return f"{self.kind}-{self.broker}-{self.workers}"


class Site(ExitStack):
    def __init__(self, servers: Servers, setup: Setup, folder: Path) -> None:
        super().__init__()
        self.servers = servers
        self.setup = setup
        self.folder = folder
        self.workers: list[ForkedWorker] = []

    def start(
        self, *, queue: str = "celery", pool: str = "prefork", stand_in: str | None = "beat", embeds_beat: bool = False
    ) -> None:
        """Start everything, and wait until the periodic tasks succeed. Only the `stand_in` has the channels."""
        self.postgres = self.servers.own_postgres()
        self.callback(self.servers.discard, self.postgres)
        with closing(Databases(self.postgres.url)) as databases:
            self.database = databases.make()
        url = "harness://"
        if self.setup.broker == "redis":
            self.redis = self.servers.own_redis()
            self.callback(self.servers.discard, self.redis)
            url = self.redis.url
        self.hook = self.enter_context(Receiver())
        self.monitor = self.enter_context(Receiver())
        self.queue = queue
        self.sender = self.enter_context(Celery("incidents", broker=url, set_as_current=False))
        self.harness = self.enter_context(closing(Harness(self.sender, database_url=self.database, sentry=False)))
        has_beat = embeds_beat or stand_in != "console"
        channels = {"INCIDENTS_WEBHOOK": self.hook.url, "INCIDENTS_HEARTBEAT": self.monitor.url}
        environment = channels | {
            "INCIDENTS_FOLDER": str(self.folder),
            "INCIDENTS_KIND": self.setup.kind,
            "INCIDENTS_QUEUE": queue,
            "INCIDENTS_SCHEDULE": "1" if has_beat else "",
        }
        for number in range(self.setup.workers):
            options = ["--pool", pool, "-Q", f"{queue},reports"]
            if embeds_beat and number == 0:
                options += ["--beat", "--schedule", str(self.folder / "beat")]
            log = self.folder / f"worker-{number}.log"
            worker = ForkedWorker(url, self.database, log, options=options, environment=environment)
            worker.app = APP
            worker.concurrency = 1 if pool == "solo" else 2
            self.callback(worker.end)
            self.workers.append(worker)
        self.environment = self.workers[0].environment | ({} if stand_in else dict.fromkeys(channels, ""))
        self.start_workers()
        if stand_in == "console":
            self._launch("console", "harness", "console", "--port", "0")
        else:
            self.start_beat()
        if has_beat:
            watched = "SELECT count(*) > 0 AND count(*) = count(succeeded_at) FROM core.schedule_entries"
            self.wait_until(lambda: self.one(watched), "every entry has succeeded")
        self.wait_until(lambda: self.monitor.requests and self.one("SELECT count(*) FROM core.workers"), "a pass")

    def start_workers(self) -> None:
        for worker in self.workers:
            worker.start()

    def kill_workers(self) -> None:
        for worker in self.workers:
            worker.kill()

    def start_beat(self) -> None:
        self.beat = self._launch("beat", "beat", "--schedule", str(self.folder / "beat"))

    def _launch(self, name: str, *arguments: str) -> Forked:
        process = Forked(["-A", APP, *arguments], ROOT, self.environment, self.folder / f"{name}.log")
        self.callback(process.kill)
        return process

    def command(self, *arguments: str) -> None:
        done = celery(["-A", APP, "harness", *arguments], self.environment, ROOT)
        assert done.returncode == 0, done.stderr

    def send(self, task: str, times: int = 1, **kwargs: object) -> None:
        for _ in range(times):
            self.sender.send_task(task, kwargs=kwargs, queue=self.queue)

    def one(self, query: str) -> object:
        return run_sql(self.database, query)[0][0]

    def wait_until(self, condition, what: str) -> None:
        end = time.monotonic() + TIMEOUT
        while not condition():
            assert time.monotonic() < end, f"timed out waiting for: {what}"
            time.sleep(1)

    def wait_for(self, notification: str) -> None:
        self.wait_until(lambda: any(each.startswith(notification) for each in self.notifications()), notification)

    def notifications(self) -> list[str]:
        """Return every opening and closing so far, in order. A delivery that was repeated counts once."""
        sent = {request.headers["webhook-id"]: request.json for request in [*self.hook.requests]}
        return [
            f"{each['type'].removeprefix('alert.')} {each['data']['subject']} {each['data']['severity']}"
            for each in sent.values()
            if each["type"] != "alert.updated"
        ]

    def drain(self) -> None:
        """Wait until no alert is open or undelivered, and then for as long as a late one would take."""
        left = """SELECT NOT EXISTS (SELECT FROM core.alerts WHERE closed_at IS NULL)
            AND NOT EXISTS (SELECT FROM core.alert_deliveries WHERE sent_at IS NULL)"""
        self.wait_until(lambda: self.one(left), "every alert has closed")
        time.sleep(1.5 * MARGIN)
