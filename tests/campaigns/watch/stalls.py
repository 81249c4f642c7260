"""Run healthy work, which must open no alert. Then stop work in each way, and let it recover."""

from __future__ import annotations

import time
from contextlib import ExitStack, closing
from pathlib import Path

from celery import Celery

from harness import Harness
from harness.ops.jobs import steer
from harness.outcomes.totals import MIN_RUNS
from harness.store.pauses import What
from tests.rigs.alert_receivers import Receiver
from tests.rigs.forked import Forked
from tests.rigs.workers import ROOT, ForkedWorker, State, Worker, client, until

APP = "tests.campaigns.watch.stalls_app"
HANGING, PROGRESSING = ("silent", "sync", "plain.silent"), ("export", "backfill", "plain.import")
EXPECTED = {*(f"hung:{task}" for task in HANGING), "unattended:reports"}
#: These open too, but the queue's alert explains them.
SYMPTOMS = ["missed:plain.tick-reports", "missed:tick-reports"]


def held() -> None: ...


class Stalls:
    """A worker of both queues, beat and a webhook."""

    def __init__(self, broker: str, database: str, folder: Path, *, pool: str = "prefork", margin: float = 15) -> None:
        self.stack, self.folder, self.margin = ExitStack(), folder, margin
        self.state = self.stack.enter_context(closing(State(database)))
        self.hook = self.stack.enter_context(Receiver())
        self.sender = self.stack.enter_context(closing(client(broker)))
        operator = Celery("stalls", broker=broker, set_as_current=False)
        self.harness = self.stack.enter_context(closing(Harness(operator, database_url=database, sentry=False)))
        operator.task(name="held", shared=False)(held)
        steer.pause(self.harness, What.job, "held", actor="ann", reason="maintenance")
        environment = {"STALLS_FOLDER": str(folder), "STALLS_WEBHOOK": self.hook.url, "STALLS_MARGIN": str(margin)}
        kind, options = ForkedWorker if pool == "prefork" else Worker, ["--pool", pool, "-Q", "jobs,reports"]
        self.worker = kind(broker, database, folder / "log", concurrency=5, options=options, environment=environment)
        self.worker.app = APP
        self.stack.callback(self.worker.kill)

    def start(self) -> None:
        """Start the processes, and let each task succeed a few times."""
        self.worker.start()
        arguments = ["-A", APP, "beat", "--schedule", str(self.folder / "beat")]
        self.stack.callback(Forked(arguments, ROOT, self.worker.environment, self.folder / "beat.log").kill)
        for task in MIN_RUNS * (*HANGING, *PROGRESSING):
            self.sender.send_task(task)
        known = f"SELECT count(*) FROM core.task_durations WHERE task = ANY(:tasks) AND runs >= {MIN_RUNS}"
        until(lambda: self.state.sql(known, tasks=[*HANGING, *PROGRESSING])[0][0] == 6, 90, "each has a duration")
        ran = "SELECT count(succeeded_at) FROM core.schedule_entries"
        until(lambda: self.state.sql(ran)[0][0] == 4, 90, "each entry that is not paused has succeeded")

    def soak(self, seconds: float) -> set[str]:
        """Run long, limited, paused and cancelled jobs. Return the subjects of the alerts that opened."""
        for task in PROGRESSING:
            self.sender.send_task(task, kwargs={"gate": "soaked"})
        end, number = time.monotonic() + seconds, 0
        while time.monotonic() < end:
            job_id = f"export-{(number := number + 1)}"
            self.sender.send_task("export", kwargs={"gate": "never"}, task_id=job_id)
            for _ in range(3):
                self.sender.send_task("limited")
            until(lambda job_id=job_id: (found := self.harness.status(job_id)) and found.state == "running", 60)
            self.harness.cancel(job_id, reason="the user closed the tab")
            until(lambda job_id=job_id: self.state.letter(job_id), 60, "it is cancelled")
            time.sleep(2)
        (self.folder / "soaked").touch()
        return {row[0] for row in self.state.sql("SELECT subject FROM core.alerts")}

    def stall(self) -> set[str]:
        """Hang three tasks and abandon a queue. Return the subjects of which the webhook was notified."""
        for task in (*HANGING, "sync", "sync"):
            self.sender.send_task(task, kwargs={"gate": "freed"})
        self.sender.control.cancel_consumer("reports")
        until(lambda: self._notified("opened") >= EXPECTED, 180, f"the alerts open, see {self.folder}")
        explained = "SELECT subject FROM core.alerts WHERE explained_by = 'unattended:reports'"
        until(lambda: sorted(row[0] for row in self.state.sql(explained)) == SYMPTOMS, 120, "the symptoms open")
        return self._notified("opened")

    def recover(self) -> set[str]:
        """End the stalls. Return the subjects that the webhook saw closed."""
        (self.folder / "freed").touch()
        self.sender.control.add_consumer("reports")
        until(lambda: self._notified("closed") >= EXPECTED, 120, f"the alerts close, see {self.folder}")
        return self._notified("closed")

    def _notified(self, event: str) -> set[str]:
        return {one.json["data"]["subject"] for one in [*self.hook.requests] if one.json["type"] == f"alert.{event}"}
