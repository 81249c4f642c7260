"""A producer that kills itself before or after its commit.

Usage: python tests/jobs/enqueue/killed.py DATABASE_URL JOB_ID before|after
"""

import os
import signal
import sys

from sqlalchemy.orm import Session

from tests.jobs.enqueue.conftest import Shop


def main(url: str, job_id: str, when: str) -> None:
    shop = Shop(url)
    session = Session(shop.engine)
    shop.harness.enqueue(session, shop.credit.s(points=5), job_id=job_id)
    if when == "after":
        session.commit()
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    main(*sys.argv[1:])
