"""The relay's part in unique jobs and limits: keep waiting jobs out of the broker, pace rates and keep lines moving.

Workers decide again, so a row that is published anyway only costs time.
"""

import logging
import math
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import cached_property
from typing import NamedTuple

from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.core.limits import Limit
from harness.core.validation import Arguments
from harness.db.database import Database
from harness.db.direct import DirectSql
from harness.db.errors import is_lock_timeout
from harness.delivery.limits import HORIZON, LimitKey, LimitsStep, find_allowances, pace
from harness.delivery.types import JobSpec
from harness.delivery.unique import UniqueStep, build_send, merge_waiting
from harness.store.holders import LOCK, RATE
from harness.store.inbox import InboxRow
from harness.store.limits import LINES, SLOT
from harness.store.locks import take_lock
from harness.store.releases import UPGRADE_ORDER, find_outdated
from harness.store.store import Store

log = logging.getLogger("harness")

#: Seconds between passes over the rates that jobs wait for, and the names per pass.
PACE_EVERY, PACE_NAMES = 0.5, 2000
#: Seconds between checks for workers and relays of older releases.
CHECK_EVERY = 30.0
#: The fewest seconds between reviews of the lines, the largest share of the relay's time that they take, and the most
#: lines that one reads and waiters that it wakes.
REVIEW_EVERY, REVIEW_SHARE, REVIEW_NAMES, REVIEW_ROWS = 2.0, 0.02, 200, 5000
#: Milliseconds for which the relay waits for a lock here.
LOCK_WAIT_MS = 250
#: Seconds for which it waits for another merge of the same key.
KEY_WAIT = 1.0
#: Seconds after which a batch or review stops calling the application's validators and key functions.
READ_TIME = 0.5


class Content(NamedTuple):
    """A decoded message. `is_plain`: it has no callbacks and no expiry, which only a worker can deal with."""

    arguments: Arguments
    sent_at: datetime | None
    is_plain: bool


class _Job(NamedTuple):
    row: InboxRow
    spec: JobSpec
    content: Content
    #: The result of `_get_unique_name` or `_list_rooms`.
    names: tuple[str, ...] = ()
    rooms: Mapping[str, float] = {}


class Prefilter:
    """Acts on one service's rows between their lease and their publication.

    Args:
        load_specs: Returns the service's jobs by task name. Called on first use.
        read: Decodes a row's message. It may raise anything.
    """

    def __init__(
        self,
        database: Database,
        store: Store,
        service: str,
        load_specs: Callable[[], Mapping[str, JobSpec]],
        read: Callable[[InboxRow], Content],
    ) -> None:
        self.database, self.store, self._load_specs, self.read = database, store, load_specs, read
        self.service = service
        self._next_pass, self._next_check, self._last_name = 0.0, 0.0, ""
        self._next_review, self._last_reviewed = 0.0, ""
        #: The full pages of rates in the previous round, and so far in this one.
        self._pages = self._pages_read = 0
        #: Whether jobs wait for a rate, and so have to be published on time.
        self.is_pacing = False

    @cached_property
    def all_specs(self) -> Mapping[str, JobSpec]:
        return self._load_specs()

    @cached_property
    def specs(self) -> dict[str, JobSpec]:
        return {task: spec for task, spec in self.all_specs.items() if spec.unique or spec.limits}

    @cached_property
    def limits(self) -> dict[str, Limit]:
        return {limit.name: limit for spec in self.specs.values() for limit in spec.limits}

    def divert(self, rows: Sequence[InboxRow]) -> list[InboxRow]:
        """Merge leased rows, or add them to a limit's line. Return those that are still to be published."""
        deadline = time.monotonic() + READ_TIME
        ours = (row for row in rows if row.task in self.specs and time.monotonic() < deadline)
        jobs = [job for row in ours if (job := self._decode(row))]
        diverted: set[tuple[str, str]] = set()
        try:
            self._merge([job for job in jobs if job.spec.unique and job.content.is_plain], diverted)
            self._line_up([job for job in jobs if not job.spec.unique], diverted)
        except DBAPIError as error:
            if not is_lock_timeout(error):
                log.warning("relay: leaving unique jobs and limits to the workers: %s", error.orig)
        return [row for row in rows if row.key not in diverted]

    def _decode(self, row: InboxRow) -> _Job | None:
        """Return the job of a row that no worker has seen, unless a worker will have to reject it."""
        spec = self.specs[row.task]
        if row.generation or row.dispatches > 1 or row.sequence is not None or row.consumer != spec.consumer:
            return None
        with suppress(Exception):
            job = self._read_job(row, spec)
            return (
                job._replace(names=(*_get_unique_name(job),)) if spec.unique else job._replace(rooms=_list_rooms(job))
            )
        return None

    def _read_job(self, row: InboxRow, spec: JobSpec) -> _Job:
        content = self.read(row)
        return _Job(row, spec, content._replace(arguments=spec.signature.validate(*content.arguments)))

    def _merge(self, jobs: Sequence[_Job], diverted: set[tuple[str, str]]) -> None:
        store, names = self.store, set[str]()
        for spec in {job.spec.task: job.spec for job in jobs}.values():
            sends = [
                build_send(job.row, name, job.content.sent_at or job.row.created_at)
                for job in jobs
                if job.spec is spec
                for name in job.names
            ]
            with self.database.begin("register_unique") as session:
                if not store.unique.exists(session):
                    return
                store.fence.set_lock_timeout(session, LOCK_WAIT_MS)
                store.unique.register_unsent(session, spec.service, sends, spec.remember)
                names.update(store.unique.find_crowded(session, spec.service, {send.name for send in sends}))
        for name in names:
            with self.database.begin("merge_unique") as session:
                store.fence.set_lock_timeout(session, LOCK_WAIT_MS)
                # Another relay may be merging the same burst. Giving up at once would send this batch to the workers.
                if not take_lock(DirectSql.of(session), f"{self.service}/{name}", KEY_WAIT):
                    session.rollback()
                    break
                merge_waiting(session, store, self.service, name, "relay")
        if jobs:  # another relay or a worker may have merged them too
            with self.database.begin("find_unmerged") as session:
                left = store.unique.find_unmerged(session, [job.row.id for job in jobs])
            diverted.update(job.row.key for job in jobs if job.row.id not in left)

    def _line_up(self, jobs: Sequence[_Job], diverted: set[tuple[str, str]]) -> None:
        """Set aside the jobs that others are waiting ahead of, and those of which a batch has more than can start."""
        if not (wanted := [(job.row, job.rooms) for job in jobs if job.rooms]):
            return
        store, published, places = self.store, Counter[str](), dict[int, str]()
        with self.database.begin("line_up") as session:
            if not store.limits.exists(session):
                return
            lines = store.limits.find_lines(session, self.service, {name for _, rooms in wanted for name in rooms})
            for row, rooms in wanted:
                if full := [name for name, room in rooms.items() if name in lines or published[name] >= room]:
                    places[row.id] = full[0]
                else:
                    published.update(rooms.keys())
            parked = store.waiters.park_unsent(DirectSql.of(session), places) if places else set()
        diverted.update(row.key for row, _ in wanted if row.id in parked)

    def step(self, *, has_lines: bool) -> None:
        """Pace the rates and review the lines, if that is due. Raises DatabaseUnavailable.

        `has_lines` says that jobs wait for a lock, or a limit that may have been removed or be unknown to the relay.
        """
        self.is_pacing &= bool(has_lines or self.specs)
        if not (has_lines or self.specs) or (now := time.monotonic()) < self._next_pass:
            return
        self._next_pass, store = now + PACE_EVERY, self.store
        with self.database.begin("pace") as session:
            if not store.limits.exists(session):
                return
            if self.specs and now >= self._next_check:
                self._next_check = now + CHECK_EVERY
                self._warn_of_older_releases(session)
            self._pace(session)
        if now >= self._next_review:
            self._next_review = now + REVIEW_EVERY
            if self.review() < REVIEW_ROWS:
                self._next_review = max(self._next_review, now + (time.monotonic() - now) / REVIEW_SHARE)

    def _pace(self, session: Session) -> None:
        """Pace the next page of rates, far enough ahead to last until that page is read again."""
        store, service = self.store, self.service
        names = store.waiters.list_names(DirectSql.of(session), service, self._last_name, PACE_NAMES, f"{RATE}:")
        self.is_pacing = bool(names or self._pages_read)
        if len(names) == PACE_NAMES:
            self._last_name, self._pages_read = next(reversed(names)), self._pages_read + 1
        else:
            self._last_name, self._pages, self._pages_read = "", self._pages_read, 0
        if names:
            pace(session, store, service, find_allowances(names, self.limits), HORIZON + self._pages * PACE_EVERY)

    def review(self) -> int:
        """Wake the waiters that no release would reach in time, in the next range of lines. Return their number."""
        waiters, service, woken = self.store.waiters, self.service, 0
        with self.database.begin("review_lines") as session:
            sql = DirectSql.of(session)
            names = waiters.list_names(sql, service, self._last_reviewed, REVIEW_NAMES)
            self._last_reviewed = next(reversed(names)) if len(names) == REVIEW_NAMES else ""
            lines = [name for name in names if name.startswith(LINES)]
            heads = [*(waiters.find_heads(sql, service, lines) if lines else {}).items()]
            deadline = time.monotonic() + READ_TIME
            for name, row_id in random.sample(heads, len(heads)):  # so that a short review omits no line for good
                has_time = woken < REVIEW_ROWS and time.monotonic() < deadline
                row = self.store.inbox.get(session, row_id) if has_time else None
                if row is not None and self._has_left(session, row, name):
                    woken += waiters.wake_unneeded(sql, service, name, row.task, REVIEW_ROWS - woken)
            rooms = {name: room for name, room in names.items() if name.startswith((*LINES, f"{LOCK}:"))}
            for name in rooms:  # without a holder, only the definition has the capacity
                if name.startswith(f"{SLOT}:") and (limit := self.limits.get(name.split(":")[1])):
                    rooms[name] = max(rooms[name], limit.concurrency or 0)
            if rooms and self.store.pauses.exists(session):
                woken += waiters.unblock(sql, service, rooms, self.store.pauses, REVIEW_ROWS)
        return woken

    def _has_left(self, session: Session, row: InboxRow, name: str) -> bool:
        """Return whether a deploy has removed the limit that a job waits for, or changed its key."""
        try:
            keys = [*_list_keys(self._read_job(row, self.all_specs[row.task]))]
        except Exception:  # the relay may lack the job's module
            return False
        for key in keys:
            if name == key.slot and not key.limit.concurrency:
                return not self.store.limits.has_own_concurrency(session, self.service, key.name)
        return all(name not in (key.slot, key.rate) for key in keys)

    def _warn_of_older_releases(self, session: Session) -> None:
        if outdated := find_outdated(session, self.store.schema, self.service):
            message = "An older release, which ignores unique= and limits=, runs as %s. %s"
            log.error(message, ", ".join(outdated[:5]), UPGRADE_ORDER)


def _get_unique_name(job: _Job) -> Iterator[str]:
    with suppress(Exception):
        for step in job.spec.steps:
            if isinstance(step, UniqueStep) and (name := step.get_name(job.row, job.content.arguments)):
                yield name


def _list_keys(job: _Job) -> Iterator[LimitKey]:
    for step in job.spec.steps:
        if isinstance(step, LimitsStep):
            yield from step.list_keys(job.content.arguments, job.row.tenant)


def _list_rooms(job: _Job) -> dict[str, float]:
    """Map the names that a job may have to wait for to the number of jobs that could start within about a second."""
    rooms: dict[str, float] = {}
    with suppress(Exception):
        for key in _list_keys(job):
            allowance = key.limit.allowance
            rooms[key.slot] = allowance.concurrency or math.inf
            rooms[key.rate] = (allowance.burst or 1) + 1 / allowance.spacing if allowance.spacing else math.inf
    return rooms
