"""Worker module: a delivery with the header `gate` creates that file, and starts only once the test has removed it."""

import time
from pathlib import Path

from celery.signals import task_prerun


@task_prerun.connect
def wait_at_gate(task, **_):
    if gate := task.request.get("gate"):
        Path(gate).touch()
        while Path(gate).exists():
            time.sleep(0.05)
