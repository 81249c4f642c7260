"""Create the tables of a measured worker, or enqueue its jobs and commit them once standard input is closed."""

import os
import sys
import time

from sqlalchemy.orm import Session

from benchmarks.apps.common import CREDITS
from benchmarks.apps.ledger import new_engine
from benchmarks.apps.worker import app
from harness import Harness

if __name__ == "__main__":
    harness = Harness.of(app)
    if sys.argv[1] == "migrate":
        harness.migrate()
    else:
        with Session(new_engine()) as session, session.begin():
            for _ in range(int(sys.argv[1])):
                harness.enqueue(session, app.tasks[CREDITS[0]], account_id=7, points=50, sent=time.time())
            print("enqueued", flush=True)
            sys.stdin.read()
        os._exit(0)  # a normal exit would take CPU time from the worker
