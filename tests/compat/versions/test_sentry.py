"""Dead letters reach Sentry with both major versions of its SDK."""

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.process

# `sentry_sdk.init` changes the whole process.
PROGRAM = """
import json, sentry_sdk
from harness.core.outcome import JobDead
from harness.observe import send_to_sentry

dead = JobDead(
    service="shop", consumer="shop/pay", job_id="order-7", task="pay", attempt=1, correlation_id=None,
    reason="permanent", dead_letter_id=3, error_type="Declined", message="no", fingerprint="f", traceback="",
)
send_to_sentry(dead)  # imported, but not initialised
events = []
sentry_sdk.init(transport=events.append, default_integrations=False)
send_to_sentry(dead)
sentry_sdk.capture_message("unrelated")
print(json.dumps([[event["message"], event.get("tags", {}).get("job_id")] for event in events]))
"""


def test_dead_letter_is_one_event_with_its_own_tags():
    run = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=120, check=False)
    assert run.returncode == 0, run.stderr
    assert json.loads(run.stdout) == [["pay: dead letter 3 (permanent): Declined", "order-7"], ["unrelated", None]]
