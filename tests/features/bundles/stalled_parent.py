"""Worker module: the main process cannot acknowledge a job while its ID is the path of an existing file."""

import os
import time

from harness.core import failpoints


def stall(point, job_id):
    while point == "before_ack" and os.path.exists(job_id):
        time.sleep(0.05)


failpoints.watcher = stall
