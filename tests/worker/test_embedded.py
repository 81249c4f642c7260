"""A worker that runs in a thread of another program, as under Celery's pytest plugin."""

import subprocess
import sys

import pytest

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

STOPPED = """
import os, sys
import psycopg2
from celery import Celery
from celery.contrib.testing.worker import start_worker
from harness import Harness
from tests.rigs.workers import until

app = Celery("host", broker=sys.argv[2], backend="cache+memory://")
harness = Harness(app, database_url=sys.argv[1], relay="off", watch="off")

@harness.job
def answer():
    return 42

observer = psycopg2.connect(sys.argv[1])
observer.autocommit = True
cursor = observer.cursor()
os.environ["PGAPPNAME"] = "embedded"
with start_worker(app, perform_ping_check=False, shutdown_timeout=120):
    assert answer.delay().get(timeout=120) == 42

def is_closed():
    cursor.execute("SELECT FROM pg_stat_activity WHERE application_name = 'embedded' AND datname = current_database()")
    return not cursor.rowcount

until(is_closed)
"""


@pytest.mark.slow
def test_embedded_worker_leaves_the_garbage_collector_alone(database):
    done = subprocess.run([sys.executable, "-c", PROGRAM, database], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("broker", ["memory://", "harness://"])
def test_stopped_worker_leaves_no_connection_open(database, broker):
    command = [sys.executable, "-c", STOPPED, database, broker]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
