"""Renew the leases of running jobs from a thread, because a handler can block the worker's timers."""

import logging
import time
import weakref
from typing import Any

from harness.core.forks import after_fork, detect_fork
from harness.db.dbapi.direct import DirectSql
from harness.db.native_threads import NativeLock, get_native, start_native_thread
from harness.db.pooling.shared_connection import SharedConnection
from harness.store.leases.holders import Holders

log = logging.getLogger("harness")

#: The number of renewals per lease.
RENEWALS = 6
#: Maximum seconds between attempts while PostgreSQL is unavailable.
RETRY_AFTER = 1.0


class Renewer:
    """Renews the leases of the runs that this process has started or given to its pool.

    The thread exists only while there are any, and renews only those that have lasted a sixth of their lease.
    """

    def __init__(self, shared: SharedConnection, holders: Holders, lease: float) -> None:
        self.shared = shared
        self.holders = holders
        self.lease = lease
        self._reset()
        after_fork(self._reset)

    def _reset(self) -> None:
        self._lock = NativeLock()
        self._is_running = False
        self._runs: dict[int, weakref.ref[Any]] = {}

    def add(self, claim: int, owner: object) -> None:
        """Renew the leases of a claim until it is removed, or `owner` is garbage collected."""
        if self.shared.database.test_connection is not None:  # nothing expires in a test's transaction
            return
        detect_fork()
        with self._lock:
            self._runs[claim] = weakref.ref(owner)
            if not self._is_running:
                start_native_thread(self._run)
                self._is_running = True

    def remove(self, claim: int) -> None:
        """Stop renewing the leases of a claim."""
        self._runs.pop(claim, None)

    def _run(self) -> None:
        sleep = get_native("time", "sleep", time.sleep)
        interval = self.lease / RENEWALS
        failed = False
        while earlier := self._list_runs():
            sleep(min(interval, RETRY_AFTER) if failed else interval)
            if due := earlier & self._runs.keys():
                failed = not self._renew(due, quiet=failed)

    def _list_runs(self) -> set[int]:
        """Return the claims to renew. If there are none, the thread must end."""
        with self._lock:
            for claim, owner in list(self._runs.items()):
                if owner() is None:
                    self.remove(claim)
            claims = set(self._runs)
            self._is_running = bool(claims)
        return claims

    def _renew(self, claims: set[int], *, quiet: bool) -> bool:
        try:
            # If this process froze without the timeout, it would keep its leases locked.
            with (
                self.shared.acquire(urgent=True) as database,
                database.begin("renew_leases", idle_timeout=self.lease) as session,
            ):
                if self.holders.is_available(sql := DirectSql.of(session)):
                    self.holders.renew(sql, claims, self.lease)
        except Exception as error:
            if not quiet:
                log.warning("Could not renew the leases of %d running jobs, retrying: %s", len(claims), error)
            return False
        return True
