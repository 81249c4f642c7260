"""Rehearse a payment on a real worker, which really commits."""

from collections.abc import Iterator
from uuid import uuid4

import pytest
from sqlalchemy import NullPool, create_engine, make_url
from sqlalchemy.orm import Session, sessionmaker

from billing.models import Base, Payment
from billing.payments import settle_payment
from harness.testing import Worker
from tests.mock_provider import MockProvider


@pytest.fixture
def tables(harness_database_url: str) -> Iterator[sessionmaker[Session]]:
    """Commit the tables, so that the worker sees them. The other tests need them empty."""
    engine = create_engine(make_url(harness_database_url).set(drivername="postgresql+psycopg2"), poolclass=NullPool)
    Base.metadata.create_all(engine)
    yield sessionmaker(engine)
    Base.metadata.drop_all(engine)


def test_customer_is_charged_once_under_every_fault(
    harness_worker: Worker, tables: sessionmaker[Session], provider: MockProvider
) -> None:
    def prepare() -> object:
        name = uuid4().hex
        with tables.begin() as session:
            session.add(Payment(name=name, customer=f"cus_{name}", cents=500))
        return settle_payment.s(name=name)

    def observe(name: str) -> tuple[str, int]:
        with tables() as session:
            payment = session.get_one(Payment, name)
            return payment.state, provider.count(payment.customer)

    assert harness_worker.rehearse(prepare, observe).expected == ("succeeded", 1)
