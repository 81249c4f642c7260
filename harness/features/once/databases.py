"""The databases in `once_databases`, which hold the fences of `once()` and nothing else of the harness.

Tasks reach them through the application's own connections. The harness connects only for the length of an operation,
and to all of them side by side, so that one which is down delays none of the others.
"""

from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from sqlalchemy import URL, exists, select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.core.callables import require_value
from harness.core.errors import ConfigError, HarnessError, TablesUnusable
from harness.core.text import masked, safe_str, type_name, with_app
from harness.db.database import Database
from harness.db.other_databases import check_references, get_django_alias
from harness.db.timeouts.deadlines import TIMEOUT
from harness.db.urls import DRIVERS, with_driver
from harness.features.once.queries import OnceFences, get_scope
from harness.schema import capabilities
from harness.schema.tables import Tables
from harness.store.django_tests import is_test_database, is_testing
from harness.store.fence import Key
from harness.store.inbox import Arrival
from harness.store.store import FeatureRowsUnavailable
from harness.transaction.sqlalchemy.app_sessions import AppSessions

#: The most databases that are used at a time.
_PARALLEL = 64
#: Seconds after which a transaction loses its connection, because the server may have frozen.
_LONGEST_TRANSACTION = 30.0


class TableMissing(TablesUnusable):
    """A database has not been migrated, so it holds no fences."""


class OnceDatabaseUnusable(FeatureRowsUnavailable):
    """The fences of a database in `once_databases` are needed, and cannot be reached."""


@dataclass(frozen=True, slots=True)
class OnceDatabase:
    """One of the databases, with a pool that lasts for one operation."""

    pool: Database
    fences: OnceFences

    @contextmanager
    def begin_on_fences(self) -> Iterator[Session]:
        """Run a transaction on the fences. Raises TablesUnusable or DatabaseUnavailable."""
        with self.pool.begin("once_database") as session:
            session.execute(text("SET LOCAL lock_timeout = '5s'"))
            if not self.fences.is_available(session):
                if not capabilities.has(session, self.fences.table):
                    raise TableMissing(with_app(f"It has no {self.fences.table}: celery -A yourapp harness migrate"))
                raise TablesUnusable(
                    with_app(
                        f"This role lacks privileges on {self.fences.table}. As its owner, run the GRANTs printed by: "
                        "celery -A yourapp harness migrate --once-databases --grants ROLE"
                    )
                )
            yield session


@dataclass(frozen=True, slots=True)
class Visit[T]:
    """The `result` of an operation on the database `name`, or its `error`."""

    name: str
    result: T | None = None
    error: Exception | None = None

    @property
    def has_failed(self) -> bool:
        """Whether the database may hold fences that the operation did not reach."""
        return self.error is not None and not isinstance(self.error, TableMissing)

    @property
    def problem(self) -> str:
        """The error in one line, after the database's name."""
        error = self.error.orig if isinstance(self.error, DBAPIError) else self.error
        kind = "" if isinstance(self.error, HarnessError | DBAPIError) else f"{type_name(error)}: "
        return f"{self.name}: {kind}{masked(' '.join(safe_str(error).split()))}"


class OnceDatabases:
    """The value of the setting. A function is called for each operation, so that it may list new tenants."""

    def __init__(self, value: Any, tables: Tables) -> None:
        self._value = value
        self._tables = tables
        self.fences = OnceFences(tables)

    def list_references(self) -> tuple[Any, ...]:
        """Return the Django aliases, engines and URLs. Raises ConfigError."""
        try:
            value = require_value(self._value(), "once_databases=") if callable(self._value) else self._value
            return check_references(value)
        except Exception as error:
            problem = f"{type_name(error)}: {masked(safe_str(error))}"
            raise ConfigError(f"The function in once_databases= did not return databases. {problem}") from error

    def visit[T](self, operation: Callable[[OnceDatabase], T], *, only: str | None = None) -> Generator[Visit[T]]:
        """Run `operation` on each database, or `only` on a Django alias, and yield the results as they come."""
        try:
            references = [each for each in self.list_references() if only in (None, get_django_alias(each))]
        except ConfigError as error:
            yield Visit("harness_once_databases", error=error)
            return
        threads = ThreadPoolExecutor(_PARALLEL, "harness-once")
        try:
            for future in as_completed([threads.submit(self._visit, each, operation) for each in references]):
                yield future.result()
        finally:
            threads.shutdown(wait=False, cancel_futures=True)

    def _visit[T](self, reference: Any, operation: Callable[[OnceDatabase], T]) -> Visit[T]:
        TIMEOUT.set(_LONGEST_TRANSACTION)
        try:
            pool = _create_pool(reference, str(self.fences.table.schema))
            try:
                return Visit(_describe(reference), operation(OnceDatabase(pool, self.fences)))
            finally:
                pool.dispose()
        except Exception as error:
            return Visit(_describe(reference), error=error)

    def follow(self, session: Session, service: str, key: Key, to: Arrival) -> None:
        """Copy a job's fences to its new ID, consumer or service in every database. Raises OnceDatabaseUnusable.

        The copies commit first. If the move then fails, they are merely pruned later.
        """
        if get_scope(service, key) == get_scope(to.service, Key(to.job_id, to.consumer)):
            return
        job = self._tables.processed_jobs.c
        has_run = select(exists().where(job.job_id == key.job_id, job.consumer == key.consumer))
        if to.service != service and not session.scalar(has_run):  # the other service has only sent it
            return
        copy = partial(_in_transaction, lambda own: self.fences.follow(own, service, key, to))
        if problems := [visit.problem for visit in self.visit(copy) if visit.has_failed]:
            raise OnceDatabaseUnusable(
                f"Job {key.job_id!r} cannot change its ID or task without its once() fences. {' '.join(problems)}"
            )

    def shows_progress(self, session: Session, service: str, key: Key, run: int) -> bool:
        """Return whether a run has committed a fence in a database that can be reached."""
        ask = partial(_in_transaction, lambda own: self.fences.shows_progress(own, service, key, run))
        with closing(self.visit(ask)) as visits:
            return any(visit.result for visit in visits)


def _in_transaction[T](operation: Callable[[Session], T], database: OnceDatabase) -> T:
    with database.begin_on_fences() as session:
        return operation(session)


def _create_pool(reference: Any, schema: str) -> Database:
    if (alias := get_django_alias(reference)) is not None:
        from django.db import connections

        from harness.transaction.django.database import create_database

        if alias not in connections:
            raise ConfigError(f"It must name one of DATABASES: {', '.join(connections)}.")
        if is_testing() and not is_test_database(connections[alias]):
            raise TableMissing("Django's tests are running, and it has no test database.")
        return create_database(alias, pool_size=1)
    if not isinstance(reference, str | URL):
        return AppSessions(reference).create_database(pool_size=1, schema=schema)
    url = with_driver(reference)
    return Database(url if url.drivername in DRIVERS else url.set(drivername=DRIVERS[0]))


def _describe(reference: Any) -> str:
    """Name a database without its password."""
    if get_django_alias(reference) is not None:
        return str(reference)
    url = with_driver(reference if isinstance(reference, str | URL) else reference.url)
    return masked(url.set(drivername="postgresql").render_as_string(hide_password=True))
