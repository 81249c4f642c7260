"""First deliveries of one job, one after the other over one connection. Each has a transaction of its own.

The COMMIT of one travels with the BEGIN and the fence of the next, which saves every job a round trip. Only success is
decided here. Whatever else happens leaves nothing behind but what `Ends` says, and the delivery begins anew, alone.

`run_together` is for jobs that ask for less: one transaction for all of them (`together=`).
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import psycopg2
from psycopg2.extensions import TRANSACTION_STATUS_IDLE
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.core.failpoints import failpoint
from harness.core.failure import Failure
from harness.core.outcome import Times
from harness.core.text import type_name
from harness.db.database import Database
from harness.db.errors import RETRYABLE_SQLSTATES, DatabaseUnavailable, is_lock_timeout, sqlstate
from harness.db.session import NotDeferred
from harness.delivery.attempt import (
    ConnectionLost,
    Handler,
    call_handler,
    committing,
    database_error_behind,
    open_session,
)
from harness.delivery.types import Failed, Job
from harness.store.fence import FenceState, Key
from harness.store.store import Store

log = logging.getLogger("harness")

#: Milliseconds that a delivery waits here for another one's fence. The others of its bundle would wait with it.
LONGEST_WAIT = 50
#: The most seconds for which jobs that would share a transaction have their own, when they were in somebody's way.
APART = 10.0


@dataclass(frozen=True, slots=True)
class Ready:
    """A first delivery that can run: its message is read, its arguments are valid. `handler` has them."""

    key: Key
    digest: bytes
    job: Job
    handler: Handler


@dataclass(slots=True)
class Ends:
    """How deliveries ended, by their place in the bundle. What is in none of these has left nothing behind.

    `begun`: so many were begun, the others were not touched. `failed`: what the handler raised, rolled back. `lost`:
    the connection broke over this one, which may be committed.
    """

    begun: int = 0
    done: list[int] = field(default_factory=list)
    failed: dict[int, BaseException | Failure] = field(default_factory=dict)
    lost: int | None = None


@dataclass(frozen=True, slots=True)
class Caller:
    """What a bundle asks and tells whoever runs it, by the place of a delivery.

    `goes_on`: asked before each begins. `fenced`: its fence is taken. `done`: it is committed. `interrupts`: does this
    exception end the process? Then it passes.
    """

    goes_on: Callable[[int], bool]
    fenced: Callable[[int], None]
    done: Callable[[int, Times], None]
    interrupts: Callable[[BaseException], bool]


def run_in_turn(
    database: Database, store: Store, bundle: Sequence[Ready | None], remember: float, caller: Caller
) -> Ends:
    """Run the deliveries in their order, each behind its fence. None stands for one that can't run here."""
    chain = _Chain(database, store, remember, caller)
    ends = chain.ends
    try:
        for place, one in enumerate(bundle):
            if not caller.goes_on(place):
                break
            ends.begun = place + 1
            try:
                if one is not None and not chain.run(place, one):
                    break
            except DatabaseUnavailable:
                ends.begun = len(bundle)  # the others wait for PostgreSQL, too, each with its own message
                break
        chain.settle()
    except BaseException:
        if chain.raw is not None:
            chain.raw.abandon()  # the delivery whose COMMIT was due comes again
        raise
    return ends


class _Open(NamedTuple):
    """A delivery that has done its work, and whose COMMIT is not sent yet. Times in seconds."""

    place: int
    job_id: str
    fence: float
    handler: float


@dataclass(slots=True)
class _Chain:
    """Transactions that follow one another on one connection of the driver, `raw`.

    SQLAlchemy knows nothing of it: each delivery has a session and a connection of SQLAlchemy's own, which end with it.
    """

    database: Database
    store: Store
    remember: float
    caller: Caller
    ends: Ends = field(default_factory=Ends)
    raw: Any = None
    open: _Open | None = None

    def run(self, place: int, one: Ready) -> bool:
        """Run a delivery up to its COMMIT.

        False if the connection has broken. Raises DatabaseUnavailable without one.
        """
        job_id = one.key.job_id
        try:
            with open_session(self.database) as (session, connection):
                raw: Any = connection.connection.dbapi_connection
                if raw is not self.raw:
                    self.settle()
                    self.raw = raw
                raw.defers = True
                failpoint("before work", job_id)
                began, follows = time.perf_counter(), self.open is not None
                if not self._take_fence(session, one):
                    return not raw.is_lost
                self.caller.fenced(place)
                failpoint("after_fence", job_id)
                fenced = time.perf_counter()
                call_handler(session, raw, one.handler, one.job)
                worked = time.perf_counter()
                # Behind another delivery the time until the fence was taken is that of the other's COMMIT.
                self.open = _Open(place, job_id, 0.0 if follows else fenced - began, worked - fenced)
                with committing(raw):
                    failpoint("work written", job_id)
                    raw.defers = not _hears_of_commit(session)
                    Session.commit(session)
                if not raw.due:
                    self._committed(time.perf_counter() - worked)
        except ConnectionLost as error:
            self.open = None
            if error.__cause__ is not None and self.caller.interrupts(error.__cause__):
                raise error.__cause__ from None
            self.ends.lost = place
            return False
        except Failed as failed:
            self.open = None
            if isinstance(failed.error, BaseException) and self.caller.interrupts(failed.error):
                raise failed.error from None
            self.ends.failed[place] = failed.error
        return True

    def settle(self) -> None:
        """Send the COMMIT that is due."""
        raw, self.raw = self.raw, None
        if raw is None:
            return
        began = time.perf_counter()
        raw.defers = False
        try:
            raw.settle()
        except psycopg2.Error:
            self._not_committed(raw)
        else:
            self._committed(time.perf_counter() - began)

    def _take_fence(self, session: Session, one: Ready) -> bool:
        """Take the fence; the COMMIT that is due goes with it. False if the fence is somebody's, or after an error."""
        raw, began, taken = self.raw, time.perf_counter(), False
        try:
            taken = self.store.fence.take(
                session,
                one.key,
                FenceState.DONE,
                relayed=False,
                digest=one.digest,
                wait_ms=LONGEST_WAIT,
                remember=self.remember,
            )
        except DBAPIError as error:
            # Only a wait for the fence shows that the COMMIT before it is done. The server may have refused the whole
            # text, COMMIT included.
            if not is_lock_timeout(error) or raw.info.transaction_status == TRANSACTION_STATUS_IDLE:
                self._not_committed(raw)
        self._committed(time.perf_counter() - began)
        return taken

    def _committed(self, seconds: float) -> None:
        if self.open is None:
            return
        (place, job_id, fence, handler), self.open = self.open, None
        failpoint("work committed", job_id)
        self.ends.done.append(place)
        self.caller.done(place, Times(fence, handler, seconds))

    def _not_committed(self, raw: Any) -> None:
        """COMMIT has failed, or nobody knows. The delivery goes alone, and the fence tells."""
        if self.open is not None and raw.is_lost:
            self.ends.lost = self.open.place
        self.open = None


def _hears_of_commit(session: Session) -> bool:
    """Does somebody want to be told when this session has committed? Then it has to be true."""
    heard: Any = session.dispatch
    return bool(heard.after_commit or heard.after_transaction_end)


# -- one transaction for all -------------------------------------------------------------------------------------------


class Call(NamedTuple):
    """One call of a handler, for the deliveries at these places of a bundle."""

    places: Sequence[int]
    handler: Handler


def run_together(
    database: Database,
    store: Store,
    bundle: Sequence[Ready | None],
    remember: float,
    caller: Caller,
    calls: Callable[[Sequence[int]], Sequence[Call]] | None = None,
) -> tuple[Ends, float]:
    """Run the deliveries in one transaction: all of them are done, or none is and each may run alone.

    `calls`: how the handler is called for these places; without it, once for each.

    Returns also for how many seconds these jobs should have transactions of their own: while they are in the way of
    others (a lock, a deadlock), and always where somebody wants to be told of each COMMIT.
    """
    ends = Ends()
    # Of two with one id the later one runs. The other goes alone, and finds that it is a duplicate.
    ready = {place: one for place, one in enumerate(bundle) if one is not None}
    by_id = {one.key.job_id: place for place, one in ready.items()}
    raw: Any = None
    places: Sequence[int] = ()
    clock: list[tuple[int, float]] = []
    try:
        began = time.perf_counter()
        with open_session(database) as (session, connection):
            raw = connection.connection.dbapi_connection
            raw.defers = raw.shared = True
            consumer = next(iter(ready.values())).key.consumer
            digests = {job_id: ready[place].digest for job_id, place in by_id.items()}
            taken = store.fence.take_all(session, consumer, digests, wait_ms=LONGEST_WAIT, remember=remember)
            with committing(raw):
                Session.commit(session)
        fenced = time.perf_counter()
        # What is not taken is somebody else's: it goes alone, and finds out whose.
        free = [place for job_id, place in by_id.items() if job_id in taken]
        for places, handler in calls(free) if calls else [Call([place], ready[place].handler) for place in free]:
            caller.goes_on(places[-1])
            if len(places) == 1:  # else nobody can say which one kills the process
                caller.fenced(places[0])
            jobs = [ready[place].job for place in places]
            for job in jobs:
                failpoint("after_fence", job.id)
            raw.due = False  # the transaction goes on
            started = time.perf_counter()
            with open_session(database) as (session, connection):
                if connection.connection.dbapi_connection is not raw:
                    return ends, APART
                session.connection()  # else the COMMIT of a handler that writes nothing would not come here
                call_handler(session, raw, handler, jobs[0])
                if _hears_of_commit(session):
                    return ends, math.inf
                with committing(raw):
                    for job in jobs:
                        failpoint("work written", job.id)
                    Session.commit(session)
            share = (time.perf_counter() - started) / len(places)
            clock += [(place, share) for place in places]
        worked = time.perf_counter()
        raw.settle()
    except ConnectionLost:
        ends.lost = places[0] if len(places) == 1 else None
        return ends, 0.0
    except DatabaseUnavailable:
        return ends, 0.0
    except Failed as failed:
        if isinstance(failed.error, BaseException) and caller.interrupts(failed.error):
            raise failed.error from None
        if isinstance(failed.error, NotDeferred):
            return ends, math.inf
        if _collides(failed.error):
            return ends, APART
        if len(places) == 1:
            ends.failed[places[0]] = failed.error
        else:
            log.info("%d jobs in one call failed, each runs alone: %s", len(places), type_name(failed.error))
        return ends, 0.0
    except (DBAPIError, psycopg2.Error):
        return ends, APART
    finally:
        if raw is not None:
            raw.abandon()
    fence, commit = fenced - began, time.perf_counter() - worked
    for place, seconds in clock:
        ends.done.append(place)
        caller.done(place, Times(fence / len(clock), seconds, commit / len(clock)))
    return ends, 0.0


def _collides(error: BaseException | Failure) -> bool:
    """Did others hold what the transaction needs?"""
    found = database_error_behind(error)
    return is_lock_timeout(found) or sqlstate(found) in RETRYABLE_SQLSTATES
