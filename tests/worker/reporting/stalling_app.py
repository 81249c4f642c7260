"""An app whose workers soon report that they have stopped consuming. A command blocks their event loop."""

import os
import time
from pathlib import Path

from celery import Celery
from celery.worker.control import control_command

from harness import Harness
from harness.worker.reporting import activity

activity.STALLED_AFTER = 3.0
activity.REPORT_EVERY = 0.5
activity.EVERY = 0.5
app = Celery("tests", broker=os.environ["BROKER_URL"])
harness = Harness(app, sentry=False, run_lease=3.0)


@control_command()
def block(state, until_exists: str) -> None:
    while not Path(until_exists).exists():
        time.sleep(0.1)
