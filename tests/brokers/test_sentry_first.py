"""The relay publishes in an app that initializes Sentry before it imports the harness, as Django's settings do."""

import inspect
import subprocess
import sys

from kombu import Producer

from harness.brokers.properties import select_resent

PROGRAM = """
import sys
import sentry_sdk
from tests.rigs.sentry import DSN, Recorder

sentry_sdk.init(DSN, transport=Recorder)

from celery import Celery
from harness import Harness
from harness.worker.sidecars.relay import build_relay

harness = Harness(Celery("tests", broker=sys.argv[1]), database_url=sys.argv[2])

@harness.job(name="ship")
def ship() -> None: ...

with harness.database.engine.begin() as connection:
    harness.enqueue(connection, ship)
assert build_relay(harness).step() == 1
"""


def test_relay_publishes_when_sentry_is_initialized_first(redis_url, database, state):
    subprocess.run([sys.executable, "-c", PROGRAM, redis_url, database], check=True, timeout=120)
    assert state.letters() == []
    assert state.sql("SELECT dispatches FROM core.inbox") == [(1,)]


def test_no_argument_of_publish_is_resent_except_the_priority():
    names = inspect.signature(Producer.publish).parameters.keys() - {"args", "kwargs", "properties"}
    assert select_resent(dict.fromkeys(names)).keys() <= {"priority"}
