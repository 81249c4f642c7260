"""`JobTask`, as an application imports it.

Celery creates a task that has `base=JobTask` at its first use, which may be a send in a transaction that has already
written. So this import is the last moment at which to start following the application's transactions.
"""

from harness.jobs.send.send_task import watch_senders
from harness.jobs.task import JobTask

__all__ = ["JobTask"]

watch_senders()
