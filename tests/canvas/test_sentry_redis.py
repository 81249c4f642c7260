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

seen = []

def instrument(name):
    execute = redis.Redis.execute_command
    def wrapper(self, *command, **options):
        if command[0] == "EVAL":
            seen.append(name)
        return execute(self, *command, **options)
    redis.Redis.execute_command = wrapper

def note_span(event, hint):
    seen.extend("span" for span in event["spans"] if span["description"].startswith("EVAL"))

def note_breadcrumb(crumb, hint):
    if crumb["message"].startswith("EVAL"):
        seen.append("breadcrumb")

def store(job_id, sampled):
    seen.clear()
    with sentry_sdk.start_transaction(name="job", sampled=sampled):
        assert store_if_absent(app.backend, Context(id=job_id), 7)
    assert app.backend.get_result(job_id) == 7
    print(json.dumps(sorted(seen)))

instrument("inner")
sentry_sdk.init(
    "http://key@127.0.0.1:1/1", default_integrations=False, integrations=[RedisIntegration()], traces_sample_rate=1.0,
    before_send_transaction=note_span, before_breadcrumb=note_breadcrumb, send_client_reports=False,
)
app = Celery(backend=sys.argv[1])
store("sampled", True)
store("unsampled", False)
instrument("outer")
store("wrapped", False)
"""


@pytest.mark.process
def test_sampled_traces_and_other_instrumentation_see_the_command(redis_url):
    done = subprocess.run([sys.executable, "-c", PROGRAM, redis_url], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    sampled, unsampled, wrapped = map(json.loads, done.stdout.splitlines())
    assert {"inner", "span"} <= set(sampled)
    assert unsampled == ["inner"]
    assert {"inner", "outer"} <= set(wrapped)
