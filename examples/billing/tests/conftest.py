"""Run each test in a transaction, against a provider of its own."""

import os
from collections.abc import Iterator

import pytest
from fastapi.testclient import TestClient
from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import AsyncSession

from billing import provider as provider_client
from billing.models import Base
from tests.mock_provider import MockProvider

os.environ["WEBHOOK_SECRET"] = "for tests"


@pytest.fixture(autouse=True)
def tables(harness_connection: Connection) -> None:
    Base.metadata.create_all(harness_connection)


@pytest.fixture(autouse=True)
def provider() -> Iterator[MockProvider]:
    with MockProvider() as mock:
        provider_client.client.base_url = mock.url
        yield mock


@pytest.fixture
def client(harness_async_session: AsyncSession) -> Iterator[TestClient]:
    """Call the endpoints. With `harness_async_session`, their sessions join the test's transaction."""
    from billing.api import api  # once the secret is set

    with TestClient(api) as client:
        yield client
