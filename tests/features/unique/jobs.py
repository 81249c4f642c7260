"""Jobs that note each run in the table `runs`, whether or not it commits."""

import time

from sqlalchemy import create_engine, text
from sqlalchemy.pool import NullPool

from harness import Job, RetryLater
from tests.rigs.apps.standard import harness

engine = create_engine(harness.database.url, poolclass=NullPool, isolation_level="AUTOCOMMIT")


@harness.job(name="index", unique="{key}", bind=True)
def index(self, job: Job, key: str, gate: str = "") -> None:
    """Run until `gate` is open. In the meantime the key is held, and so is a pool process."""
    with job.outside_transaction(), engine.connect() as connection:
        run = {"id": job.id, "key": key, "priority": self.request.delivery_info["priority"]}
        connection.execute(text("INSERT INTO runs (job_id, key, priority) VALUES (:id, :key, :priority)"), run)
        while connection.scalar(text("SELECT true FROM gates WHERE name = :gate"), {"gate": gate}):
            time.sleep(0.05)


@harness.job(name="postpone")
def postpone(job: Job) -> None:
    print(f"postponing {job.id};", flush=True)
    raise RetryLater(3600)
