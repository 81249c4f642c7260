"""A Celery app that records each GitHub webhook delivery in a ledger.

    celery -A examples.github_ledger.app worker

GitHub and the broker can both deliver a message twice. Using the delivery ID as the job ID deduplicates both.
"""

from typing import Any

from celery import Celery
from pydantic import BaseModel
from sqlalchemy import update
from sqlalchemy.orm import Session

from examples.github_ledger.ledger import Account, Entry
from harness import Harness, Job, Permanent

app = Celery("github_ledger")
app.config_from_object("celeryconfig")
harness = Harness(app)


class Repository(BaseModel):
    """The part of a delivery's `repository` that is booked."""

    full_name: str


class Sender(BaseModel):
    """The part of a delivery's `sender` that is booked."""

    login: str


class Delivery(BaseModel):
    """The fields of a delivery that are booked. Others are ignored."""

    action: str | None = None
    repository: Repository
    sender: Sender


@harness.job(name="github_ledger.book_activity")
def book_activity(session: Session, job: Job, event: str, payload: Delivery) -> None:
    """Book one validated delivery. `event` is the `X-GitHub-Event` header."""
    book(session, job.id, event, payload)


def book(session: Session, delivery_id: str, event: str, payload: Delivery) -> None:
    """Add a ledger entry and update the account's total. Raises Permanent if the repository has no account."""
    repository = payload.repository.full_name
    counted = session.scalar(
        update(Account)
        .where(Account.repository == repository)
        .values(activities=Account.activities + 1)
        .returning(Account.activities)
    )
    if counted is None:
        raise Permanent(f"no account for {repository}: open one, then replay")
    entry = Entry(
        delivery_id=delivery_id, repository=repository, event=event, action=payload.action, actor=payload.sender.login
    )
    session.add(entry)


def receive(delivery_id: str, event: str, payload: dict[str, Any]) -> None:
    """Send the job for a webhook, given its `X-GitHub-Delivery`, `X-GitHub-Event` and body."""
    book_activity.apply_async(kwargs={"event": event, "payload": payload}, task_id=delivery_id)
