"""The tracked tasks of `tests.features.tracking.app`, some jobs, and a run listener that writes to a file."""

import json
import os
import signal
import sys
from dataclasses import replace

import tenacity

from harness import Harness, Permanent, Policy, backoff
from tests.features.tracking.app import FOLDER, app

harness = Harness.of(app)
FIELDS = "task id attempt queue worker outcome is_job sent started finished wait parent root tenant args kwargs result"


@harness.job(
    name="job",
    policy=Policy(stop=tenacity.stop_after_attempt(2), wait=backoff(base=0.05), reason="a test"),
    atomic="gevent" not in sys.argv,
)
def job(step: str = "") -> str:
    if step == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if error := {"raise": ValueError("no"), "permanent": Permanent("no")}.get(step):
        raise error
    return "done"


@app.task(name="headers", bind=True)
def headers(self):
    return self.request.headers


def write(run):
    with (FOLDER / "runs").open("a") as file:
        file.write(json.dumps({name: getattr(run, name) for name in FIELDS.split()}) + "\n")


def fail(run):
    raise KeyError("listener")


extensions = harness.worker_extensions
harness.worker_extensions = replace(extensions, run_listeners=[fail, *extensions.run_listeners, write])
