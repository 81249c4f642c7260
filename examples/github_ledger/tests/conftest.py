"""Select the app under test and create the ledger's tables."""

import pytest
from sqlalchemy import create_engine, make_url
from sqlalchemy.pool import NullPool

from examples.github_ledger.ledger import create_tables


@pytest.fixture(scope="session")
def harness_app() -> str:
    """The app's name, as for `celery -A`. A project with one app can set this in pytest's configuration instead."""
    return "examples.github_ledger.app:app"


@pytest.fixture(scope="session", autouse=True)
def tables(harness_database_url: str) -> None:
    """Create and commit the tables once per session."""
    create_tables(
        create_engine(make_url(harness_database_url).set(drivername="postgresql+psycopg2"), poolclass=NullPool)
    )
