"""The specification's app. It prints its number of threads at each fork, and makes no report after the first."""

import os

from harness.worker.reporting import activity
from tests.rigs.apps.specification import app

__all__ = ["app"]

activity.REPORT_EVERY = 3600.0
os.register_at_fork(before=lambda: os.write(2, b"forking with %d threads\n" % len(os.listdir("/proc/self/task"))))
