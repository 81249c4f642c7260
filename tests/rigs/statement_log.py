"""An app on a PostgreSQL that logs every statement, for counting round trips."""

from collections.abc import Iterator

import pytest
from celery import Celery
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness
from tests.rigs.servers import Databases, Postgres, Servers

SEEN: list[str] = []


@pytest.fixture
def logging_postgres(servers: Servers) -> Iterator[Postgres]:
    service = servers.own_postgres(log_statement="all", log_line_prefix="%a|")
    yield service
    servers.discard(service)


@pytest.fixture
def app(logging_postgres: Postgres) -> Iterator[Celery]:
    url = Databases(logging_postgres.url).make()
    made = Celery("trips", broker="memory://", set_as_current=False)
    made.conf.update(harness_relay="off")
    harness = Harness(made, service="trips", database_url=f"{url}?application_name=counted")

    @harness.job(name="insert", shared=False)
    def insert(session: Session, n: int) -> int | None:
        SEEN.append(str(session.scalar(text("SELECT /* handler */ current_setting('lock_timeout')"))))
        return n or None

    made.finalize()
    previous = Celery("previous", set_as_current=False)
    made.set_current()
    yield made
    harness.close()
    previous.set_current()


def statements(service: Postgres) -> list[str]:
    """Return the logged statements of the connections named `counted`."""
    lines = service.log.read_text(errors="replace").splitlines()
    return [line.split("statement: ", 1)[1] for line in lines if line.startswith("counted|") and "statement: " in line]
