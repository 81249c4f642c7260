"""An application with a job. When its relay ends, the harness's thread that logs this takes the lock named by HOLDS."""

import importlib
import json
import logging
import os
import sys
import threading
from pathlib import Path

from celery import Celery, signals

from harness import Harness
from tests.rigs.result_files import write_results_atomically

FOLDER = Path(os.environ["FOLDER"])
HOLDS = os.environ["HOLDS"]

write_results_atomically()
app = Celery("shop", broker=os.environ["BROKER_URL"], backend=f"file://{FOLDER}")
app.conf.update(json.loads(os.environ["TEST_SETTINGS"]), harness_watch="off")
harness = Harness(app)
audit = logging.getLogger("audit")
audit.propagate = False
audit.addHandler(logging.FileHandler(FOLDER / "audit"))
sys.path.append(str(FOLDER))
if "GIVE_UP_AFTER" in os.environ:
    from harness.worker.pool import inherited_locks

    inherited_locks.GIVE_UP_AFTER = float(os.environ["GIVE_UP_AFTER"])


@harness.job
def job():
    pass


@harness.job
def import_module():
    importlib.import_module("gated_module")


@app.task(name="early")
def early(*steps):
    if "import" in steps:
        assert importlib.import_module("gated_module").IS_COMPLETE
    if "log" in steps:
        audit.error("from the task")


def hold_lock(record):
    if "starting another one" in record.msg:
        match HOLDS:
            case "module":
                importlib.import_module("gated_module")
            case "module in another thread":
                threading.Thread(target=importlib.import_module, args=["gated_module"]).start()
            case "module in another thread's job":
                threading.Thread(target=import_module.apply).start()
            case "stream":
                audit.error("." * 2**21)  # more than the test's pipe holds
    return True


def count_fork():
    with (FOLDER / "forks").open("a") as file:
        file.write(".")


@signals.worker_ready.connect
def start_counting_forks(**_):
    os.register_at_fork(after_in_parent=count_fork)


logging.getLogger("harness").addFilter(hold_lock)
