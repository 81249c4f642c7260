"""Send a measured worker's jobs as a web process would. The argument is `delay` or `enqueue`."""

import sys
from typing import Any

from sqlalchemy.orm import sessionmaker

from benchmarks.apps.arrivals import send_rounds
from benchmarks.apps.common import CREDITS
from benchmarks.apps.ledger import new_engine
from benchmarks.apps.worker import app

sessions = sessionmaker(new_engine())
credit = app.tasks[CREDITS[0]]


def enqueue(**values: Any) -> None:
    with sessions.begin() as session:
        credit.harness.enqueue(session, credit, **values)


if __name__ == "__main__":
    send_rounds(enqueue if sys.argv[1] == "enqueue" else credit.delay)
