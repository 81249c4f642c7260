"""Worker module: jobs that commit in parts, with checkpoints, with `atomic=False` or in a second database."""

from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from harness import Job
from harness.db.urls import with_driver
from tests.rigs.apps.adapters import wait
from tests.rigs.apps.standard import effect, harness, quick

second = create_engine(with_driver(harness.settings.once_databases[0]), pool_pre_ping=True)


@harness.job(name="in_parts", policy=quick, lock="{key}")
def in_parts(session: Session, job: Job, key: str) -> int:
    for part in range(job.state or 0, 3):
        session.execute(text("INSERT INTO parts VALUES (:id, :part)"), {"id": job.id, "part": part})
        wait(job.checkpoint(part + 1))
    parts = session.scalars(text("SELECT part FROM parts WHERE job_id = :id"), {"id": job.id})
    assert sorted(parts) == [0, 1, 2]
    effect(session, job)
    wait(job.commit())
    return 3


@harness.job(name="own_commits", policy=quick, atomic=False, lock="{key}")
def own_commits(job: Job, key: str, good: int) -> None:
    for part in range(3):
        with harness.database.begin() as session:
            if harness.once(session, f"part {part}"):
                session.execute(text("INSERT INTO parts VALUES (:id, :part)"), {"id": job.id, "part": part})
        write_to_second_database(job, part)
        job.checkpoint(part)
        assert job.attempt >= good


@harness.job(name="two_databases", policy=quick)
def two_databases(session: Session, job: Job, good: int) -> None:
    for part in range(3):
        write_to_second_database(job, part)
    effect(session, job)
    assert job.attempt >= good


def write_to_second_database(job: Job, part: int) -> None:
    with second.begin() as connection:
        if harness.once(connection, f"part {part}"):
            connection.execute(text("INSERT INTO parts VALUES (:id, :part)"), {"id": job.id, "part": part})
