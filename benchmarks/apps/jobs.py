"""The job on the harness."""

from dataclasses import dataclass
from typing import Any

from celery import Celery
from sqlalchemy.orm import Session, sessionmaker

from benchmarks.apps.accidents import credit_with
from benchmarks.apps.common import register
from benchmarks.apps.history_level import HISTORY
from benchmarks.apps.ledger import DEFAULT_POOL_SIZE, LEDGER_ROWS, columns, new_engine, write
from benchmarks.apps.plain import committing, unfenced
from harness import Batch, Harness


@dataclass
class Credit:
    account_id: int
    points: int
    sent: float


def single(app: Celery) -> None:
    """One transaction per job."""
    register(Harness(app).job, write, credit_with)


def sessions(app: Celery) -> None:
    """One transaction per job, on the application's own engine."""
    register(Harness(app, sessions=sessionmaker(new_engine()), track=["*"]).job, write, credit_with)


def readme(app: Celery) -> None:
    """The README's first job: `sessions=` with SQLAlchemy's default pool, and no tracking."""
    register(_create_harness(app).job, write, credit_with)


def not_atomic(app: Celery) -> None:
    """The plain task's body, which commits by itself."""
    engine = new_engine()
    register(Harness(app, sessions=sessionmaker(engine)).job, *committing(engine), atomic=False)


def once(app: Celery) -> None:
    """The plain task's body with `once()`, which makes its own commit exactly-once."""
    engine = new_engine()
    harness = Harness(app, sessions=sessionmaker(engine), track=["*"])

    def credit(account_id: int, points: int, sent: float, pause: float = 0.0) -> None:
        with Session(engine) as session, session.begin():
            if harness.once(session, "credit"):
                write(session, account_id, points, sent, pause)

    register(harness.job, credit, committing(engine)[1], atomic=False)


def together(app: Celery) -> None:
    """Up to 100 jobs per transaction."""
    register(_create_harness(app).job, write, credit_with, together=100)


def lists(app: Celery) -> None:
    """One call and one statement for up to 100 jobs."""

    def credit(session: Session, credits: Batch[Credit]) -> None:
        session.execute(LEDGER_ROWS, columns([vars(item) for item in credits]))

    def accident(session: Session, accidents: Batch[dict[str, Any]]) -> None:
        for item in accidents:
            credit_with(session, **item)

    register(_create_harness(app).job, credit, accident)


def tracked(app: Celery) -> None:
    """The plain task, tracked."""
    unfenced(app)
    Harness(app, track=["*"])


def line(app: Celery) -> None:
    """The plain task with the README's tracking."""
    unfenced(app)
    Harness(app, track=["*"], history=HISTORY)


def _create_harness(app: Celery) -> Harness:
    return Harness(app, sessions=sessionmaker(new_engine(DEFAULT_POOL_SIZE)))
