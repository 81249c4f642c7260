"""Run the programs of `twins.py` on a worker with one process, and collect what each leaves."""

import json
from contextlib import closing, contextmanager
from dataclasses import dataclass
from uuid import uuid4

from celery import Celery

from tests.rigs.workers import State, Worker, until


@dataclass
class Run:
    said: list
    rows: object
    #: The plain task's exception, or the messages of the job's dead letters.
    error: str
    warnings: list


@dataclass
class Site:
    worker: Worker
    sender: Celery
    state: State

    def run(self, name, form):
        said = self.worker.log.with_name("said")
        said.write_text("")
        start = len(self.worker.text())
        result = self.sender.send_task(f"{name}.{form}", task_id=uuid4().hex)
        until(result.ready, 120, f"{name}.{form} ends, see {self.worker.log}")
        until(lambda: not self.state.sql("SELECT FROM core.inbox"))
        taken = self.sender.send_task("take_rows")  # the one process runs it after the callbacks
        until(taken.ready, 120)
        assert taken.successful(), taken.traceback
        letters = self.state.sql("SELECT error_message FROM core.dead_letters WHERE job_id ^@ :id", id=result.id)
        error = " ".join(message for (message,) in letters) or (result.traceback if result.failed() else "")
        warnings = [line for line in self.worker.text()[start:].splitlines() if "WARNING" in line and "Job " in line]
        return Run([json.loads(line) for line in said.read_text().splitlines()], taken.result, error, warnings)


@contextmanager
def open_site(servers, folder, app, environment=None, worker_class=Worker):
    broker, database = servers.redis_url(), servers.databases().make()
    environment = {"SAID": str(folder / "said"), "DATABASE_URL": database, **(environment or {})}
    worker = worker_class(broker, database, folder / "worker.log", concurrency=1, environment=environment)
    worker.app = app
    with closing(State(database)) as state, Celery(broker=broker, backend=broker, set_as_current=False) as sender:
        sender.conf.task_default_queue = "jobs"
        try:
            worker.start()
            prepared = sender.send_task("prepare")
            until(prepared.ready, 300)
            assert prepared.successful(), prepared.traceback
            yield Site(worker, sender, state)
        finally:
            worker.end()
            sender.backend.result_consumer.stop()
            sender.backend.client.connection_pool.disconnect()
    servers.databases().drop(database)
