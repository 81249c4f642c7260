"""Crash tests on a real worker. Its writes are committed, so each test uses its own account and IDs."""

from collections.abc import Iterator
from uuid import uuid4

import pytest
from sqlalchemy import create_engine, func, make_url, select
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

from examples.github_ledger.app import Delivery, Repository, Sender, book_activity, receive
from examples.github_ledger.ledger import Account, Entry, open_account
from harness.testing import Worker


@pytest.fixture
def committed(harness_database_url: str) -> Iterator[Session]:
    engine = create_engine(
        make_url(harness_database_url).set(drivername="postgresql+psycopg2"),
        poolclass=NullPool,
        isolation_level="AUTOCOMMIT",
    )
    with Session(engine) as session:
        yield session


def test_delivery_is_booked_once_after_a_crash(harness_worker: Worker, committed: Session) -> None:
    repository, booked, unknown = (f"{name}-{uuid4()}" for name in ("octo/repo", "delivery", "delivery"))
    open_account(committed, repository)
    committed.commit()
    payload = {"repository": {"full_name": repository}, "sender": {"login": "octocat"}}

    # The process is killed after the work, before its COMMIT: the next attempt books it, and a third delivery does not.
    killed = harness_worker.fail("before_commit", "kill_process", job_id=booked)
    receive(booked, "push", payload)
    harness_worker.wait(booked, "done")
    assert killed.fired == 1
    receive(booked, "push", payload)

    receive(unknown, "push", payload | {"repository": {"full_name": "octo/elsewhere"}})
    dead_letter = harness_worker.wait_dead(unknown, reason="permanent", error="no account")
    assert dead_letter.attempts == 1
    assert committed.get_one(Account, repository).activities == 1


def test_booking_survives_every_fault(harness_worker: Worker, committed: Session) -> None:
    def prepare() -> object:
        repository = f"octo/repo-{uuid4()}"
        open_account(committed, repository)
        committed.commit()
        payload = Delivery(repository=Repository(full_name=repository), sender=Sender(login="octocat"))
        return book_activity.s("push", payload)

    def observe(event: str, payload: Delivery) -> tuple[int | None, int | None]:
        repository = payload.repository.full_name
        total = committed.scalar(select(Account.activities).where(Account.repository == repository))
        return total, committed.scalar(select(func.count()).where(Entry.repository == repository))

    assert harness_worker.rehearse(prepare, observe).expected == (1, 1)
