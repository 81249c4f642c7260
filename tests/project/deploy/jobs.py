"""Worker module (`-I`) with a job that runs until the test releases it."""

import time
from pathlib import Path

from sqlalchemy.orm import Session

from harness import Job
from tests.rigs.apps.standard import effect, harness, quick


@harness.job(name="gated", policy=quick)
def gated(session: Session, job: Job, gate: str) -> None:
    """Write an effect, then wait until the file `gate` exists."""
    effect(session, job, "1")
    while not Path(gate).exists():
        time.sleep(0.05)
