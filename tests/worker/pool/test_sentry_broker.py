"""Sentry gets one reusable broker connection object, and reports the same spans as without it."""

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.process

# Sentry patches Celery for the rest of the process.
PROGRAM = """
import json, sentry_sdk
from celery import Celery
from harness.worker.pool.sentry_broker import reuse_connection_for_sentry
from tests.rigs.sentry import DSN, Recorder

systems, created = [], []

class Systems(Recorder):
    def on_span(self, span):
        if span["op"] == "queue.process" and not span["is_root"]:
            systems.append(span["data"]["messaging.system"])

class App(Celery):
    def connection(self, *args, **kwargs):
        created.append(super().connection(*args, **kwargs))
        return created[-1]

sentry_sdk.init(DSN, transport=Systems, traces_sample_rate=1)
app = App(broker="memory://")

@app.task
def work(): ...

work.apply()
reuse_connection_for_sentry(app)
for _ in range(3):
    work.apply()
sentry_sdk.flush()
for_sentry = len(created)
app.conf.broker_write_url = "memory://rotated"
own = [app.connection(), app.connection()]
print(json.dumps([systems, for_sentry, own[0] is own[1], own[0].hostname]))
"""


@pytest.mark.slow
def test_only_sentry_shares_a_connection():
    run = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=120, check=False)
    assert run.returncode == 0, run.stderr
    assert json.loads(run.stdout) == [["memory"] * 4, 2, False, "rotated"]
