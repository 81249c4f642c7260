"""Worker module: a job that shows in a folder that it is running, and ends when the test says so."""

import time
from pathlib import Path

from sqlalchemy.orm import Session

from harness import Job
from tests.rigs.apps.standard import effect, harness


@harness.job(name="gated")
def gated(session: Session, job: Job, folder: str) -> None:
    effect(session, job)
    (gate := Path(folder, job.id)).touch()
    while gate.exists():
        time.sleep(0.05)
