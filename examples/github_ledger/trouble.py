"""The ledger app with the demo's deliberately failing jobs and short retry delays.

Each run reads its own service, queue and schema from the environment, so it can share servers with other apps.
"""

import os
import signal

import tenacity
from sqlalchemy import text
from sqlalchemy.orm import Session

from examples.github_ledger.app import Delivery, app, book, harness
from harness import Job, Policy, backoff

__all__ = ["app", "fails_always", "fails_twice", "harness", "import_stars", "kills_its_process", "ship"]

SERVICE = os.environ.get("DEMO_SERVICE", "github_ledger_demo")
SCHEMA = os.environ.get("DEMO_SCHEMA", "core")

app.conf.update(
    task_default_queue=SERVICE,
    harness_service=SERVICE,
    harness_schema=SCHEMA,
    harness_relay_poll=0.1,
    harness_policies={
        SERVICE: Policy(
            stop=tenacity.stop_after_attempt(5),
            wait=backoff(base=0.2, cap=2),
            reason="keeps the demo short",
        )
    },
)


@harness.job(name="github_ledger.import_stars", atomic=False)
def import_stars(rows: int) -> None:
    """Commit row by row, and die a third and two thirds of the way through. Each run starts from the first row."""
    for number in range(rows):
        with harness.database.begin() as session:
            if is_new := harness.once(session, f"star:{number}"):
                session.execute(text("INSERT INTO stars VALUES (:number)"), {"number": number})
        if is_new and number in (rows // 3, 2 * rows // 3):
            os.kill(os.getpid(), signal.SIGKILL)


@harness.job(name="github_ledger.ship")
def ship(session: Session, order_id: int) -> None:
    """Update a row that the sender has not committed yet."""
    session.execute(text("UPDATE orders SET shipped = true WHERE id = :id"), {"id": order_id})


@harness.job(name="github_ledger.fails_twice")
def fails_twice(session: Session, job: Job, event: str, payload: Delivery) -> None:
    """Simulate a provider that fails twice. Each failed attempt's writes are rolled back."""
    book(session, job.id, event, payload)
    if job.attempt <= 2:
        raise ConnectionError(f"the provider is unavailable (attempt {job.attempt})")


@harness.job(name="github_ledger.fails_always")
def fails_always(session: Session, job: Job, event: str, payload: Delivery) -> None:
    """Simulate a provider that always fails, so that the job exhausts its attempts."""
    book(session, job.id, event, payload)
    raise ConnectionError(f"the provider is unavailable (attempt {job.attempt})")


@harness.job(name="github_ledger.kills_its_process")
def kills_its_process(session: Session, job: Job, event: str, payload: Delivery) -> None:
    """Kill the process during the first attempt, as the OOM killer would."""
    book(session, job.id, event, payload)
    session.flush()
    if job.attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)
