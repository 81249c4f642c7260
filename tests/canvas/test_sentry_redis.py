"""Storing a result skips only the span that Sentry would discard."""

import json
import subprocess
import sys

import pytest

#: Sentry patches redis-py for good, so this runs in its own process.
PROGRAM = """
import json, sys
import redis, sentry_sdk
from celery import Celery
from celery.app.task import Context
from sentry_sdk.integrations.redis import RedisIntegration
from harness.canvas.redis_results import store_if_absent
from tests.rigs.sentry import DSN, MAJOR, Recorder

seen = []

def instrument(name):
    execute = redis.Redis.execute_command
    def wrapper(self, *command, **options):
        if command[0] == "EVAL":
            seen.append(name)
        return execute(self, *command, **options)
    redis.Redis.execute_command = wrapper

class Spans(Recorder):
    def on_span(self, span):
        if span["name"].startswith("EVAL"):
            seen.append("span")

def note_breadcrumb(crumb, hint):
    if crumb["message"].startswith("EVAL"):
        seen.append("breadcrumb")

def store(job_id, rate):
    seen.clear()
    sentry_sdk.init(
        DSN, transport=Spans, default_integrations=False, integrations=[RedisIntegration()], traces_sample_rate=rate,
        before_breadcrumb=note_breadcrumb, release="tests",
    )
    with (sentry_sdk.start_transaction if MAJOR < 3 else sentry_sdk.start_span)(name="job"):
        assert store_if_absent(app.backend, Context(id=job_id), 7)
    sentry_sdk.flush()
    assert app.backend.get_result(job_id) == 7
    print(json.dumps(sorted(seen)))

instrument("inner")
app = Celery(backend=sys.argv[1])
store("sampled", 1.0)
store("unsampled", 0.0)
store("untraced", None)
instrument("outer")
store("wrapped", 0.0)
"""


@pytest.mark.process
def test_sampled_traces_and_other_instrumentation_see_the_command(redis_url):
    done = subprocess.run([sys.executable, "-c", PROGRAM, redis_url], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    sampled, unsampled, untraced, wrapped = map(json.loads, done.stdout.splitlines())
    assert {"inner", "span"} <= set(sampled)
    assert unsampled == untraced == ["inner"]
    assert {"inner", "outer"} <= set(wrapped)
