"""An app with one job on the queue `jobs` and one plain task on the default queue."""

import os
import time
from pathlib import Path

from celery import Celery

from harness import Harness

app = Celery("green", broker=os.environ["BROKER_URL"])
app.conf.task_routes = {"green.job": {"queue": "jobs"}}
app.conf.harness_metrics_port = 0 if os.environ.get("WITH_PORT") else None
harness = Harness(app, service="green")


@harness.job(name="green.job")
def job() -> None: ...


@app.task(name="green.plain")
def plain(path: str) -> None:
    """Log this process's ID until the file `<path>.stop` appears."""
    while not Path(f"{path}.stop").exists():
        with open(path, "a") as file:
            print(os.getpid(), file=file)
        time.sleep(0.05)


@app.task(name="green.busy")
def busy(path: str) -> None:
    """Create a file, and let no other greenlet run until it is gone."""
    Path(path).touch()
    while Path(path).exists():
        pass
