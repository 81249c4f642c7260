"""One of the two applications: its producer, its workers, its beat and its ledger."""

import json
import subprocess
import sys
from collections import defaultdict

from tests.campaigns.harmless.app import create_app
from tests.rigs.workers import ROOT, Worker

APP = "tests.campaigns.harmless.worker"


class Side:
    """`line` is empty for plain Celery, and otherwise the level of the history."""

    def __init__(self, folder, broker, results, database, pool, line):
        folder.mkdir(parents=True)
        (folder / "ledger").touch()
        self.folder, self.broker, self.database, self.pool = folder, broker, database, pool
        self.environment = {"FOLDER": str(folder), "RESULTS_URL": results, "LINE": line}
        self.environment |= {"BROKER_URL": broker, "HARNESS_DATABASE_URL": database}
        self.app = create_app(self.environment)
        # The rig polls for states. A subscription for each result would outlive its server.
        self.app.conf.result_backend_thread_safe = True
        backend = self.app.backend
        backend.on_task_call = backend.add_pending_result = backend.remove_pending_result = lambda *_, **__: None
        self.workers = []
        self.beat = None

    def launch_worker(self, concurrency=2):
        log = self.folder / f"worker{len(self.workers)}.log"
        options = {"concurrency": concurrency, "options": ["-P", self.pool], "environment": self.environment}
        worker = Worker(self.broker, self.database, log, **options)
        worker.app = APP
        self.workers.append(worker)
        worker.launch()
        return worker

    def launch_beat(self):
        command = [sys.executable, "-m", "celery", "-A", APP, "beat", "-s", str(self.folder / "schedule")]
        with (self.folder / "beat.log").open("ab") as log:
            self.beat = subprocess.Popen(command, cwd=ROOT, env=self.workers[0].environment, stdout=log, stderr=log)

    def close(self):
        for worker in self.workers:
            worker.end()
        if self.beat is not None:
            self.beat.kill()
            self.beat.wait()
        if self.environment["LINE"]:
            from harness import Harness

            Harness.of(self.app).close()
        self.app.backend.client.connection_pool.disconnect()
        self.app.close()

    def read_ledger(self):
        """Return the entries of each task ID."""
        entries = defaultdict(list)
        for line in (self.folder / "ledger").read_text().split("\n")[:-1]:
            entry = json.loads(line)
            entries[entry["id"]].append(entry)
        return entries

    def read_outcome(self, task_id):
        """Return a task's state and its result, or the class of its error."""
        meta = self.app.backend.get_task_meta(task_id, cache=False)
        result = meta["result"]
        return meta["status"], type(result).__name__ if isinstance(result, BaseException) else result
