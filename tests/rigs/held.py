"""Make messages wait together in a one-process worker that has imported `tests.rigs.apps.bundling`."""

from contextlib import contextmanager
from uuid import uuid4

from tests.rigs.workers import until


@contextmanager
def held(worker, sender, until=until):
    """Keep the worker's process busy. Yield a list, and release the process once the IDs in it are received."""
    path, ids = worker.log.with_name(f"hold-{uuid4().hex}"), []
    sender.send_task("hold", [str(path)])
    until(path.exists, 60, "the process is busy")
    try:
        yield ids
        until(lambda: all(worker.has_logged(f"[{job_id}] received") for job_id in ids), 60, "all are received")
    finally:
        path.unlink()
