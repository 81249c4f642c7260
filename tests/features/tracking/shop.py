"""Run workers of `tests.features.tracking.app` and inspect what they did."""

import json
from collections import defaultdict

from celery import Celery

from harness import Harness
from tests.rigs import forked
from tests.rigs.workers import ROOT, ForkedWorker, State, Worker, until

APP = "tests.features.tracking.app"


class Shop:
    def __init__(self, broker, database, folder, *, track=True, app=APP):
        folder.mkdir(exist_ok=True)
        (folder / "events").touch()
        self.broker, self.database, self.folder, self.app = broker, database, folder, app
        self.environment = {"FOLDER": str(folder), "TRACK": "1" if track else ""}
        self.state = State(database)
        self.client = Celery(broker=broker, backend=f"file://{folder}", set_as_current=False)
        self.client.conf.task_default_queue = self.queue = "jobs" if track else "plain"
        self.workers = []
        self.harness = Harness(self.client, database_url=database, service="shop") if broker == "harness://" else None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for worker in self.workers:
            worker.end()
        self.state.close()
        self.client.close()
        if self.harness is not None:
            self.harness.close()

    def start(self, pool="prefork", *, pickle=False, may_be_killed=False, **settings):
        if pickle:
            settings["accept_content"] = ["json", "pickle"]
            self.environment["C_FORCE_ROOT"] = "1"  # CI runs as root; the broker is the test's own
        # These variables and gevent's patches take effect on import, and the baseline must not import the harness.
        is_special = pickle or pool == "gevent" or "PYTHONPATH" in self.environment
        kind = Worker if is_special or not self.environment["TRACK"] else ForkedWorker
        log = self.folder / f"worker{len(self.workers)}.log"
        settings |= {"options": ["-P", pool], "environment": self.environment, "task_default_queue": self.queue}
        worker = kind(self.broker, self.database, log, **settings)
        worker.app = self.app
        self.workers.append(worker)
        return worker.start(may_be_killed=may_be_killed)

    def command(self, *arguments):
        return forked.celery(["-A", self.app, "harness", *map(str, arguments)], self.workers[0].environment, ROOT)

    def send(self, task_id, *steps, task="early", **options):
        return self.client.send_task(task, steps, task_id=task_id, **options)

    def release(self, task_id):
        (self.folder / f"go-{task_id}").touch()

    def events(self):
        found = defaultdict(list)
        for line in (self.folder / "events").read_text().split("\n")[:-1]:
            task_id, *event = json.loads(line)
            found[task_id].append(event)
        return found

    def calls(self, task_id):
        return sum(event[0] == "call" for event in self.events()[task_id])

    def running(self):
        return {row.job_id for row in self.state.sql("SELECT job_id FROM core.tracked_runs")}

    def dead_letter(self, task_id):
        return until(lambda: self.state.letter(task_id), 60, f"a dead letter for {task_id}")
