"""A worker that runs in a thread of another program, as under Celery's pytest plugin."""

import subprocess
import sys

PROGRAM = """
import gc, sys
from celery import Celery
from celery.contrib.testing.worker import start_worker
from harness import Harness

app = Celery("host", broker="memory://")
Harness(app, database_url=sys.argv[1], relay="off", watch="off")
before = gc.get_freeze_count()
with start_worker(app, perform_ping_check=False, shutdown_timeout=120):
    assert gc.get_freeze_count() == before, "the host's objects are frozen"
"""


def test_embedded_worker_leaves_the_garbage_collector_alone(database):
    done = subprocess.run([sys.executable, "-c", PROGRAM, database], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
