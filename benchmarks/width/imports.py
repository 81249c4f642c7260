"""The cases that import an app, in CPU seconds of a whole process. Their size is the number of tasks."""

import os
import subprocess
import sys
from collections.abc import Iterator

from benchmarks.processes import ROOT
from benchmarks.servers import Stage
from benchmarks.width.measure import Case, Timer

APP = """
from celery import Celery
from pydantic import BaseModel
from sqlalchemy.orm import Session

app = Celery("many")

class Item(BaseModel):
    sku: str
    cents: int
"""
HARNESS = "from harness import Harness\nharness = Harness(app)\n"
JOB = "@harness.job\ndef store{}(session: Session, account: int, items: list[Item], note: str | None = None): ...\n"
TASK = "@app.task\ndef store{}(account: int, items: list[Item], note: str | None = None): ...\n"
#: Celery creates plain tasks only when the app is finalized, which its first send or command does.
FINALIZE = "app.finalize()\n"
REPORT = "import time\nprint(time.process_time())\n"


def list_cases(stage: Stage, size: int) -> Iterator[Case]:
    """Yield the import of an app, and the same up to its first use."""

    def run_app(head: str, task: str, tail: str) -> Timer:
        def timer(count: int) -> float:
            path = stage.folder / "many_tasks.py"
            path.write_text(APP + head + "".join(map(task.format, range(count))) + tail + REPORT)
            environment = os.environ | {"PYTHONPATH": str(ROOT)}
            return float(subprocess.check_output([sys.executable, path], env=environment))

        return timer

    yield Case("import app", size, run_app(HARNESS, JOB, ""), run_app("", TASK, ""))
    yield Case("app.finalize()", size, run_app(HARNESS, JOB, FINALIZE), run_app("", TASK, FINALIZE))
