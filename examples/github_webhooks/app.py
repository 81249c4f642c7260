"""Record each GitHub webhook once, in order per repository. `make demo-webhooks` runs this app.

Start a worker and the HTTP receiver:
    celery -A examples.github_webhooks.app worker
    celery -A examples.github_webhooks.app harness receive --http

GitHub gets its response once the delivery is in the inbox. A later failure becomes a dead letter.
"""

import os

from celery import Celery
from pydantic import BaseModel
from sqlalchemy import ForeignKey, update
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from harness import Fields, Harness, Hmac, Http, Job, Permanent

app = Celery("github_webhooks")
# The demo sets its own queue and schema, so that it can share servers with other apps.
SERVICE = os.environ.get("DEMO_SERVICE", "github_webhooks")
app.conf.update(
    task_default_queue=SERVICE,
    broker_connection_retry_on_startup=True,
    harness_service=SERVICE,
    harness_schema=os.environ.get("DEMO_SCHEMA", "core"),
)
harness = Harness(app)


class Base(DeclarativeBase):
    """The project's own tables."""


class Repository(Base):
    """A followed repository and its event count."""

    __tablename__ = "repositories"

    name: Mapped[str] = mapped_column(primary_key=True)
    events: Mapped[int] = mapped_column(default=0)


class Event(Base):
    """An event, numbered within its repository. No constraint prevents recording it twice."""

    __tablename__ = "events"

    id: Mapped[int] = mapped_column(primary_key=True)
    delivery_id: Mapped[str]
    repository: Mapped[str] = mapped_column(ForeignKey(Repository.name))
    number: Mapped[int]
    what: Mapped[str]


class Named(BaseModel):
    """The fields used from a delivery's `repository`."""

    full_name: str


class Delivery(BaseModel):
    """The fields used from a delivery's body."""

    action: str | None = None
    repository: Named


@harness.job(name="github_webhooks.note", on_dead="block")
def note(session: Session, job: Job, event: str, payload: Delivery) -> None:
    """Record one delivery. A dead letter blocks the repository's later deliveries."""
    name = payload.repository.full_name
    count = update(Repository).where(Repository.name == name).values(events=Repository.events + 1)
    number = session.scalar(count.returning(Repository.events))
    if number is None:
        raise Permanent(f"{name} is not followed: follow it, then replay")
    what = f"{event} {payload.action or ''}".strip()
    session.add(Event(delivery_id=job.id, repository=name, number=number, what=what))


harness.source(
    "github",
    Http(path="/github", verify=Hmac.github(os.environ.get("GITHUB_SECRET", "for development"))),
    job=note,
    read=Fields(
        arguments={"event": "headers.X-GitHub-Event", "payload": "body"},
        ordering_key="body.repository.full_name",
    ),
)
