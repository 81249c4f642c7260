"""Start temporary servers with production durability settings."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg2

from benchmarks.latency import delayed
from harness.dev.postgres import Postgres
from harness.dev.server import Service
from harness.dev.valkey import Valkey
from harness.schema.migrations import upgrade

#: fsync, synchronous_commit and full_page_writes are on: a job is done when its commit is on the disk.
SETTINGS = {"track_commit_timestamp": "on", "log_line_prefix": "%a|%p|", "synchronous_commit": "on"}
# All contenders keep their pools open between rounds, and together they exceed the default of 100.
SETTINGS["max_connections"] = "300"
#: Seconds added to each database round trip in the setups "remote" and "near", and in "far".
REMOTE_LATENCY = 0.001
FAR_LATENCY = 0.005

TABLES = """
    CREATE SCHEMA bench;
    CREATE TABLE bench.ledger (
        id bigserial PRIMARY KEY, account_id int NOT NULL, points int NOT NULL, sent double precision NOT NULL
    );
    CREATE TABLE bench.seen (job_id text PRIMARY KEY, seen_at timestamptz NOT NULL DEFAULT now());
    CREATE TABLE bench.tried (number int PRIMARY KEY);
"""


@contextmanager
def started(
    folder: Path, broker: str, binaries: Path | None = None, **settings: str
) -> Iterator[tuple[Postgres, Service]]:
    """Start PostgreSQL and the broker, `redis` or `rabbitmq`."""
    with (
        Postgres(folder / "postgres", settings=SETTINGS | settings, binaries=binaries) as postgres,
        _broker(broker, folder / "broker") as served,
    ):
        yield postgres, served


@dataclass(frozen=True)
class Stage:
    """Running servers with all tables, and the benchmark's own connection."""

    folder: Path
    postgres: Postgres
    broker: Service
    sql: Sql


@contextmanager
def prepared(broker: str, binaries: Path | None = None, **settings: str) -> Iterator[Stage]:
    """Start servers in a temporary directory, and export their URLs. The other arguments are for PostgreSQL."""
    with (
        tempfile.TemporaryDirectory(prefix="harness-bench-") as name,
        started(Path(name), broker, binaries, **settings) as (postgres, queue),
        Valkey(Path(name) / "results", fsync=False) as results,
        delayed(postgres.url, REMOTE_LATENCY) as remote_url,
        delayed(postgres.url, FAR_LATENCY) as far_url,
    ):
        os.environ |= {
            "HARNESS_DATABASE_URL": postgres.url,
            "CELERY_BROKER_URL": queue.url,
            "BENCH_RESULTS_URL": results.url,
            "BENCH_REMOTE_URL": remote_url,
            "BENCH_FAR_URL": far_url,
        }
        upgrade(postgres.url)
        with closing(Sql(postgres.url)) as sql:
            sql.rows(TABLES)
            yield Stage(Path(name), postgres, queue, sql)


def _broker(name: str, folder: Path) -> Service:
    if name == "redis":
        return Valkey(folder, fsync=False)  # the append-only file reaches the disk once a second, as is usual
    from tests.rigs.rabbitmq import RabbitMQ

    return RabbitMQ(folder)


class Sql:
    """An autocommit connection."""

    def __init__(self, url: str) -> None:
        self._connection = psycopg2.connect(url, application_name="benchmark")
        self._connection.autocommit = True

    def rows(self, statement: str, *parameters: object) -> list[tuple[Any, ...]]:
        with self._connection.cursor() as cursor:
            cursor.execute(statement, parameters or None)
            return cursor.fetchall() if cursor.description else []

    def value(self, statement: str, *parameters: object) -> Any:
        return self.rows(statement, *parameters)[0][0]

    def close(self) -> None:
        self._connection.close()
