"""An application that only tracks. The words in VARIATIONS give it subscribers that hang or hold a lock."""

import importlib
import json
import os
import sys
import time
from pathlib import Path

from celery import Celery
from celery.worker.control import control_command

from harness import Harness
from harness.outcomes.outcome import AlertSent, Relayed
from tests.rigs.result_files import write_results_atomically

FOLDER = Path(os.environ["FOLDER"])
VARIATIONS = os.environ.get("VARIATIONS", "").split()

write_results_atomically()
app = Celery("shop", broker=os.environ["BROKER_URL"], backend=f"file://{FOLDER}")
app.conf.update(json.loads(os.environ["TEST_SETTINGS"]))
harness = Harness(app, track=["*"])


def do_nothing():
    pass


if "job" in VARIATIONS:
    harness.job(name="job")(do_nothing)


@app.task(name="early", bind=True)
def early(self, *steps):
    if "raise_once" in steps and not (marker := FOLDER / f"seen-{self.request.id}").exists():
        marker.touch()
        raise type(f"Error_{self.request.id}", (Exception,), {})
    if "import" in steps:
        importlib.import_module("slow_module")
    return "apprise.plugins.slack" in sys.modules


@control_command()
def define_job(state):
    harness.job(name="late")(do_nothing)


def subscriber(event):
    if "hang" in VARIATIONS and isinstance(event, Relayed):
        while not (FOLDER / "go-relay").exists():
            time.sleep(0.1)
    if "import" in VARIATIONS and isinstance(event, AlertSent):
        sys.modules.pop("slow_module", None)
        importlib.import_module("slow_module")


sys.path.append(str(FOLDER))
harness.events.subscribe(subscriber)
