"""Exceed one of the documented limits with little memory and CPU time to spare, and print the refusal."""

import resource
import sys
import time
from pathlib import Path

from celery import Celery
from sqlalchemy.orm import Session

from harness import Harness, Job, UsageError

MIB = 2**20
CPU_SECONDS = 10
limit, url = sys.argv[1:]
app = Celery("capped", broker="harness://")
harness = Harness(app, database_url=url)


def cap(spare_bytes):
    size = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (size + spare_bytes,) * 2)
    resource.setrlimit(resource.RLIMIT_CPU, (int(time.process_time()) + CPU_SECONDS,) * 2)


@harness.job
def checkpoints(session: Session, job: Job):
    state = {"rows": "x" * (300 * MIB)}
    cap(32 * MIB)
    job.checkpoint(state)


@harness.job
def keep(text: str): ...


try:
    if limit == "checkpoint":
        checkpoints.apply(throw=True)
    else:
        keep.delay("small")  # starts the threads, whose stacks would count
        text = "x" * (128 * MIB)
        cap(4 * len(text))  # Celery has to serialize a message before its size is known
        keep.delay(text)
except UsageError as error:
    print(error)
