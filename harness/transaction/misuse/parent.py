"""Stand in for a job's transaction in a child process that has not inherited it."""

import sys
from contextlib import suppress
from functools import cache, lru_cache
from typing import NamedTuple, NoReturn

from harness.core.errors import HarnessError
from harness.db.database import Database
from harness.transaction.misuse.bypass import watch_for_bypass, watch_new_django_connections
from harness.transaction.misuse.detector import get_detector
from harness.transaction.misuse.forks import Fork
from harness.transaction.misuse.inspector import Inspector
from harness.transaction.misuse.probes import Locks, ServerIdentity
from harness.transaction.transaction import HANDLER, JobTransaction
from harness.transaction.types import TransactionOptions

_UNKNOWN_SERVER = ServerIdentity("", is_standby=False, started="", cluster=None)


class ParentJob(NamedTuple):
    """The facts about a job that its child process needs."""

    task: str
    #: The name of the job's `Fork`.
    memory: str
    declares_effects: bool
    is_on_app_connection: bool
    server: ServerIdentity
    uses_django: bool

    @classmethod
    def describe(cls, transaction: JobTransaction) -> ParentJob:
        """Describe a running job, and let its children reach it."""
        detector = get_detector(transaction)
        with transaction.lock:
            fork = detector.children.share()
            if not transaction.is_inherited:
                fork.publish()
        server = _UNKNOWN_SERVER
        if transaction.declares_effects and transaction.is_on_app_connection:  # only then does the database matter
            with suppress(HarnessError):  # an outage must not fail a call that may only compute
                server = detector.inspector.identify()
        return cls(
            transaction.options.task,
            fork.name,
            transaction.declares_effects,
            transaction.is_on_app_connection,
            server,
            uses_django="django.db" in sys.modules,
        )

    def find_transaction(self) -> JobTransaction | None:
        """Return the transaction against which this process checks its statements, or None if the job has ended."""
        inherited = HANDLER.get()
        fork = get_detector(inherited).children.fork if inherited and inherited.is_inherited else None
        if fork is not None and fork.name == self.memory:
            return inherited
        watch_for_bypass()
        if self.uses_django:  # the child's function may have yet to set Django up
            watch_new_django_connections()
        return _open(self)


class _StandIn(JobTransaction):
    """A transaction whose handler runs in another process. It has no connection, so it finds no stale reads."""

    is_inherited = True

    def __init__(self, job: ParentJob, fork: Fork) -> None:
        super().__init__(_get_unused_database(), TransactionOptions(job.task))
        self.raw = self.engine = None  # type: ignore[assignment]
        self.declares_effects = job.declares_effects
        self.is_on_app_connection = job.is_on_app_connection
        self.guard.enter_handler()
        detector = get_detector(self)
        detector.children.fork = fork
        detector.inspector = _StandInInspector(self, job.server)

    def _connect(self) -> NoReturn:
        raise NotImplementedError

    _release = _create_observer = _connect

    def resolve(self, awaitable: object) -> NoReturn:
        raise NotImplementedError


class _StandInInspector(Inspector):
    def __init__(self, transaction: JobTransaction, server: ServerIdentity) -> None:
        super().__init__(transaction)
        self._server = server

    def read_locks(self) -> Locks:
        return Locks()


@lru_cache(maxsize=16)  # a pool's `map()` makes a call for each item
def _open(job: ParentJob) -> JobTransaction | None:
    fork = Fork.open(job.memory)
    return None if fork is None else _StandIn(job, fork)


@cache
def _get_unused_database() -> Database:
    return Database("postgresql://")
