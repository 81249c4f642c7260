"""Count the round trips of a job on the application's connection, in PostgreSQL's log."""

import os
import subprocess
import sys

import pytest

from tests.rigs.servers import Databases, run_sql

pytestmark = pytest.mark.slow
SCRIPT = """
from tests.transaction.backends import KIND, outside, scenario

@scenario(defer_commits=KIND != "django")
async def insert(db, job):
    await db.add("a")
    if KIND != "django":
        await db.commit()

insert.apply(throw=True)  # opens the connection
outside("SELECT 'start'")
insert.apply(throw=True)
outside("SELECT 'end'")
"""


@pytest.fixture(scope="module")
def server(servers):
    service = servers.own_postgres(log_statement="all", log_line_prefix="%p|")
    url = Databases(service.url).make()
    run_sql(url, "CREATE TABLE ledger (id serial PRIMARY KEY, job_id text, task text, note text)")
    yield service, url
    servers.discard(service)


@pytest.mark.parametrize(
    ("adapter", "expected"),
    [
        ("django-psycopg2", ["BEGIN;", "INSERT", "SELECT"]),
        ("django-psycopg", ["BEGIN;", "INSERT", "SELECT"]),
        ("factory-psycopg2", ["BEGIN;", "SAVEPOINT", "INSERT", "SELECT"]),
        ("sqlmodel-psycopg", ["BEGIN;", "SAVEPOINT", "INSERT", "SELECT"]),
    ],
)
def test_job_with_one_insert_takes_no_extra_round_trip(server, adapter, expected):
    service, url = server
    environment = os.environ | {"ADAPTER": adapter, "HARNESS_DATABASE_URL": url, "BROKER_URL": "memory://"}
    subprocess.run([sys.executable, "-c", SCRIPT], env=environment, check=True)
    log = service.log.read_text().rpartition("SELECT 'start'")[2].partition("SELECT 'end'")[0]
    lines = [line for line in log.splitlines() if "|LOG:" in line]
    backend = next(line for line in lines if "processed_jobs" in line).partition("|")[0]
    sent = [line.split(": ", 2)[2].split()[0] for line in lines if line.startswith(f"{backend}|")]
    assert sent == expected
    assert "WARNING" not in log
    assert run_sql(url, "WITH gone AS (DELETE FROM ledger RETURNING 1) SELECT count(*) FROM gone") == [(2,)]
