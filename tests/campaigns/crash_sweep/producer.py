"""`python -m tests.campaigns.crash_sweep.producer JOB_ID`: enqueue `credit`, and exit with 0 once committed."""

import sys

from sqlalchemy import text
from sqlalchemy.orm import Session

from tests.rigs.apps.standard import credit, harness


def main(job_id: str) -> None:
    with Session(harness.database.engine) as session, session.begin():
        session.execute(text("SELECT 1"))  # stands in for the application's own work
        harness.enqueue(session, credit.s(points=1), job_id=job_id)


if __name__ == "__main__":
    main(sys.argv[1])
