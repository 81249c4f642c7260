"""The relay leases due inbox rows, publishes them and releases those it could not send."""

from __future__ import annotations

import contextlib
import logging
import math
import platform
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import NamedTuple

import tenacity
from sqlalchemy.orm import Session

from harness.core.errors import HarnessError
from harness.core.failpoints import failpoint
from harness.core.outcome import Events, Relayed
from harness.core.tracers import untraced
from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable
from harness.relay.leasing import Cursor, Dispatch
from harness.relay.orphaned_leases import LastBatch
from harness.relay.pending import EVERYTHING, Pending, RelaySurvey
from harness.relay.prefilter import Prefilter
from harness.relay.reaper import Reaper
from harness.relay.wake_up import WakeUp
from harness.store.fence import FenceState
from harness.store.heartbeats import RELAY, HeartbeatSender, current_relays
from harness.store.inbox import Caps, InboxRow, is_outside
from harness.store.store import Store
from harness.transaction.notify import NOTIFY_INTERVAL

log = logging.getLogger("harness")

#: Seconds before retrying a row whose queue is missing or full.
UNROUTABLE_DELAY = 15.0
#: Seconds before retrying the row at which publishing failed, or a queue that accepted nothing.
REFUSED_DELAY = 2.0
#: After a failed batch: the errors at which a queue is given up, and the seconds after which any error ends the search.
ERRORS_PER_QUEUE = 2
ROW_BY_ROW_TIME = 1.0
#: Seconds between scans for stuck ordering keys, and the keys per scan.
REPAIR_EVERY = 1.0
REPAIR_KEYS = 500
#: An open snapshot slows those scans. They are then up to ten times rarer, to take only this share of the time.
REPAIR_SHARE = 0.03
#: The fewest seconds that a relay waits for the next row to become due, so that close rows share a batch.
SHORTEST_PAUSE = 0.02
#: A pass that publishes this many new jobs shows that they arrive faster than the relay polls.
STREAM = 3
#: After such a pass the relay rests for this multiple of its duration, but for at most these seconds.
REST_FACTOR = 3
LONGEST_REST = 0.1
#: Seconds between queries for pauses.
PAUSES_EVERY = 1.0


class Relay:
    """Publish one service's inbox. Any number of relays may run concurrently.

    A crash between lease and publish only delays a job, until another relay finds the batch abandoned.
    """

    def __init__(
        self,
        database: Database,
        store: Store,
        service: str,
        publish: Publish,
        events: Events,
        *,
        batch: int = 100,
        lease: float = 300.0,
        longest_lease: float = 6 * 3600.0,
        poll: float = 0.5,
        run_lease: float = 30.0,
        highest_first: bool = True,
        caps: Callable[[], Caps] = Caps,
        wake: WakeUp | None = None,
        outside: Callable[[InboxRow], bool] = is_outside,
        refresh: Callable[[Session], None] = lambda session: None,
        connect: Callable[[], None] | None = None,
        forward: Callable[[], int] = lambda: 0,
        dead_letter: Callable[[InboxRow, Rejected], bool] = lambda row, error: False,
    ) -> None:
        self.database = database
        self.store = store
        self.service = service
        self.publish = publish
        self.events = events
        self.batch = batch
        self.lease = lease
        self.longest_lease = longest_lease
        self.poll = poll
        self.highest_first = highest_first
        self.caps = caps
        self.wake = wake
        #: Returns whether prompt publishing is worth frequent polls, and the connection on which `wake` listens.
        self.expects_rows: Callable[[], bool] = lambda: True
        #: Returns whether a row is for a plain task, and so is deleted once it is published.
        self.outside = outside
        #: Connects to the broker if necessary, or raises.
        self.connect = connect
        self._connected = connect is None
        #: Publishes one batch of the outbox and returns its size.
        self.forward = forward
        self._woken = self._is_postponed = self._has_forwarded = False
        #: The new rows of the last pass. Those that waited for other jobs do not count: a rest would only slow them.
        self._arrivals = 0
        #: The monotonic time of the last pass that had any.
        self.arrived_at = -math.inf
        #: Records a row that the broker will never accept, and returns whether it did.
        self.dead_letter = dead_letter
        #: Rows that may be leased but were not published, because PostgreSQL became unavailable.
        self._unpublished: list[InboxRow] = []
        self.dispatch = Dispatch(store.inbox)
        self.cursor = Cursor()
        #: Leases a batch without a transaction, or returns None if that needs one.
        self.lease_at_once: Callable[[], list[InboxRow] | None] = lambda: None
        self._last_batch = LastBatch(store.schema, service)
        self._heartbeat = HeartbeatSender(database, store.heartbeats, service, RELAY, platform.node() or "?")
        #: Merges unique jobs and paces limits.
        self.prefilter: Prefilter | None = None
        self.reaper = Reaper(database, store, service, run_lease, poll)
        self.survey = RelaySurvey(database, store.tables, service, poll=poll, run_lease=run_lease)
        self._last_repaired_key = ""
        self._repair_next = 0.0
        #: The keys to check first. A job that ends while the relay sends its successor back cannot wake it.
        self._keys_to_check: set[str] = set()
        #: Called each second, to update what `caps` and `outside` know.
        self.refresh = refresh
        self._pauses_next = 0.0
        #: After a failed batch, the next one is published row by row.
        self._row_by_row = False
        #: The IDs of rows that have failed alone. They go last, so that the others of their queue get a chance.
        self._failed_alone: deque[int] = deque(maxlen=1000)

    @untraced()
    def run(self, stop: threading.Event, pulse: Callable[[bool], None] = lambda succeeded: None) -> None:
        """Publish until `stop` is set, backing off during outages. `pulse` is told whether each pass has succeeded."""
        wait = tenacity.wait_random_exponential(multiplier=0.2, max=3)
        failures = 0
        is_cut_off = False
        while not stop.is_set():
            self.send_heartbeat()
            self._has_forwarded = False
            try:
                pending = EVERYTHING if self._woken and not self._is_postponed else self.survey.read()
                self.maintain(pending)
                began = time.monotonic()
                found = self.step() if pending.has_upkeep else self._step_if_due(pending.due_in)
                failures = 0
            except Exception as error:
                failures, is_cut_off = failures + 1, is_cut_off or not isinstance(error, DatabaseUnavailable)
                pulse(False)
                self.cursor.progress.rewind()
                if failures in (1, 10) or failures % 100 == 0:
                    log.warning("relay: publishing failed, retrying: %s", f"{type(error).__name__}: {error}"[:300])
                if not (self._has_forwarded or isinstance(error, DatabaseUnavailable)):
                    self._catch_up_on_outbox(stop)
                state = tenacity.RetryCallState(None, None, (), {})  # type: ignore[arg-type]
                state.attempt_number = min(failures, 20)
                stop.wait(wait(state))
                continue
            # A pass that found nothing to publish does not show that the broker is back.
            is_cut_off = is_cut_off and self._connect() is not None
            pulse(not is_cut_off)
            if pending.is_idle and not found and not self.expects_rows():
                self._doze(stop)
            elif found < self.batch and not self.cursor.more:
                self._pause(stop, self._choose_rest(time.monotonic() - began))
        if self._last_batch.is_recorded and not self._unpublished:
            with contextlib.suppress(DatabaseUnavailable), self.database.begin("forget_batch") as session:
                self._last_batch.forget(session)
        if self.wake is not None:
            self.wake.close()

    def _catch_up_on_outbox(self, stop: threading.Event) -> None:
        """Serve the outbox for up to a second, after a pass that failed before its turn."""
        deadline = time.monotonic() + 1.0
        with contextlib.suppress(Exception):  # it keeps its rows, and they record the error
            while not stop.is_set() and self._connect() is None and self.forward() >= self.batch:
                if time.monotonic() > deadline:
                    break

    def send_heartbeat(self) -> None:
        """Show that this relay is running, if it is time to."""
        self._heartbeat.echo = current_relays(self.service) if self.prefilter else None
        self._heartbeat.send()

    @property
    def has_keys_to_check(self) -> bool:
        """Whether `repair_order` has work that no other relay knows of."""
        return bool(self._keys_to_check)

    def maintain(self, pending: Pending = EVERYTHING) -> None:
        """Do the periodic work. After a notification a job is waiting, so leave it to the next pass, which is soon."""
        self._is_postponed = self._woken and not self._is_postponed
        if self._is_postponed:
            return
        if pending.pauses:
            self.follow_pauses()
        if pending.repairs or self._keys_to_check or self._last_batch.is_recorded:
            self.repair_order()
        self.reaper.step(pending)
        if self.prefilter is not None:
            self.prefilter.step(has_lines=self.reaper.has_lines, has_waiters=pending.waiters)

    def _step_if_due(self, due_in: float) -> int:
        """Call `step`, unless the next row is only due in that many seconds."""
        if due_in <= 0 or self._unpublished or self.cursor.more:
            return self.step()
        self.cursor.held = None
        self.cursor.progress.next_due = due_in
        self._arrivals = 0
        return 0

    def _choose_rest(self, seconds: float) -> float:
        """Return the seconds for which to let rows collect after a partial batch that took `seconds`.

        A pass costs about the same for one row as for twenty, so polling a steady stream nonstop would occupy a core.
        """
        is_pacing = self.prefilter is not None and self.prefilter.is_pacing
        return min(REST_FACTOR * seconds, LONGEST_REST) if self._arrivals >= STREAM and not is_pacing else 0.0

    def _doze(self, stop: threading.Event) -> None:
        """Wait for the next poll without listening."""
        self._woken = False
        if self.wake is not None:
            self.wake.close()
        stop.wait(self.survey.idle_poll)

    def _pause(self, stop: threading.Event, rest: float = 0.0) -> None:
        """Wait until more rows may be due. No notification ends the first `rest` seconds."""
        # Recheck rows that wait for an open transaction soon, since most end within milliseconds.
        sooner = (self.cursor.held, self.cursor.progress.next_due)
        seconds = min([self.poll, *(max(wait, SHORTEST_PAUSE) for wait in sooner if wait is not None)])
        stop.wait(rest := min(rest, self.poll))
        seconds = max(0.0, seconds - rest)
        if self.wake is None or not self.expects_rows():
            self._woken = False
            stop.wait(seconds)
        elif not stop.is_set():
            # Producers skip a notification that closely follows another, so poll again soon after each one.
            self._woken = self.wake.wait(min(seconds, NOTIFY_INTERVAL) if self._woken else seconds)

    def step(self) -> int:
        """Publish one batch and return the number of rows examined, which is 0 only if no more are known to be ready.

        Raises DatabaseUnavailable or a broker error.
        """
        if self._unpublished:
            with self.database.begin("release", self._unpublished[0].job_id) as session:
                self.store.inbox.release(session, self._unpublished)
            self._unpublished = []
        outage: Exception | None = None
        try:
            rows = self._lease(self._connected)
        except _NotConnected:
            # Connect before leasing. Connecting is slow, and a crash meanwhile would strand the rows for a whole lease.
            outage = self._connect()
            rows = self._lease(True)
        self._publish(self._divert(rows), outage)
        self._has_forwarded = True
        forwarded = self.forward()
        self._arrivals = forwarded + sum(not (row.generation or row.capped or row.position) for row in rows)
        if self._arrivals:
            self.arrived_at = time.monotonic()
        return max(len(rows), self.cursor.looked, int(self.cursor.more), forwarded)

    def _divert(self, rows: list[InboxRow]) -> list[InboxRow]:
        """Return the rows that are to be published, without those that were merged or have to wait for a limit."""
        self._unpublished = rows
        kept = self.prefilter.divert(rows) if self.prefilter else rows
        self._unpublished = []
        return kept

    def _connect(self) -> Exception | None:
        """Connect to the broker. Return any error, so that it can be recorded on the rows."""
        try:
            if self.connect is not None:
                self.connect()
        except Exception as error:
            return error
        self._connected = True
        return None

    def _lease(self, connected: bool) -> list[InboxRow]:
        """Lease the due rows. Unless `connected`, roll back and raise _NotConnected if there are any."""
        if (rows := self.lease_at_once()) is not None:
            return rows
        cursor = self.cursor if connected else self.cursor.copy()
        with self.database.begin("lease") as session:
            rows = self.dispatch.lease(
                session,
                self.service,
                limit=self.batch,
                lease=self.lease,
                longest=self.longest_lease,
                highest_first=self.highest_first,
                caps=self.caps(),
                cursor=cursor,
            )
            if rows and not connected:
                raise _NotConnected
            # A relay may only be slow, so another must not resend a message that no fence protects.
            if rows and self.dispatch.token is None:
                self._last_batch.record(session, [row.id for row in rows if not self.outside(row)])
            for row in rows:
                failpoint("relay_lease_written", row.job_id)
            self._unpublished = rows  # the commit may take effect without being confirmed
        self.cursor = cursor
        self._unpublished = []
        self._keys_to_check |= cursor.sent_back
        return rows

    def _publish(self, rows: list[InboxRow], outage: Exception | None = None) -> None:
        """Publish leased rows. On a broker error, or the connect error `outage`, release the rest and raise it."""
        began = time.monotonic()
        if self._row_by_row:
            sent = self._publish_singly(rows, outage)
        else:
            sent = PublishResult() if not rows else PublishResult(error=outage) if outage else self.publish(rows)
        self._row_by_row = sent.error is not None
        seconds = time.monotonic() - began
        if sent.error is not None or sent.refused:
            self._connected = self.connect is None  # the publisher may have disconnected
        confirmed = [row for row in rows if row.id in sent.confirmed]
        for row in confirmed:
            failpoint("relay_published", row.job_id)
        now = datetime.now(UTC)
        self._remove_outside([row for row in confirmed if self.outside(row)])
        if len(confirmed) < len(rows):
            self._handle_unsent(rows, sent, seconds)
        if delays := tuple((now - row.available_at).total_seconds() for row in confirmed):
            self.events.emit(Relayed(len(delays), self.service, delays))
        if sent.error is not None:
            raise sent.error

    def _publish_singly(self, rows: list[InboxRow], outage: Exception | None) -> PublishResult:
        """Find the rows or queues that made a batch fail. Stop if it is the broker."""
        total = PublishResult()
        errors = Counter[str]()
        deadline = time.monotonic() + ROW_BY_ROW_TIME
        for row in sorted(rows, key=lambda row: row.id in self._failed_alone):
            if errors[row.message.queue] >= ERRORS_PER_QUEUE:
                continue
            sent = PublishResult(error=outage) if outage else self.publish([row])
            total.confirmed |= sent.confirmed
            total.refused |= sent.refused
            if sent.error is None:
                continue
            total.error = total.failed[row.id] = sent.error
            self._failed_alone.append(row.id)
            errors[row.message.queue] += 1
            if outage or self.connect is None or time.monotonic() > deadline or self._connect():
                break
        return total

    def _handle_unsent(self, rows: list[InboxRow], sent: PublishResult, seconds: float) -> None:
        """Release the unconfirmed rows of a batch that took `seconds`, and suspend the queues that accepted nothing."""
        working = {row.message.queue for row in rows if row.id in sent.confirmed}
        errors = Counter(row.message.queue for row in rows if row.id in sent.failed)
        releases = list[_Release]()
        unavailable = []
        logged = set()
        for row in rows:
            queue = row.message.queue
            if (refusal := sent.refused.get(row.id)) is not None:
                is_final = isinstance(refusal, Rejected)
                if is_final or queue not in logged:
                    log.warning("relay: %s", refusal)
                    logged.add(queue)
                if not (isinstance(refusal, Rejected) and self.dead_letter(row, refusal)):
                    releases.append(_Release(row, UNROUTABLE_DELAY, str(refusal)))
                if not is_final and len(rows) >= self.batch:
                    unavailable.append(row)
            elif (error := sent.failed.get(row.id)) is not None:
                releases.append(_Release(row, REFUSED_DELAY, f"{type(error).__name__}: {error}"[:1000]))
                if errors[queue] >= ERRORS_PER_QUEUE or seconds > ROW_BY_ROW_TIME:
                    unavailable.append(row)
            elif row.id not in sent.confirmed:
                releases.append(_Release(row))
        suspended = [row.id for row in unavailable if row.message.queue not in working]
        self.cursor.progress.lanes.suspend(suspended, REFUSED_DELAY)
        if suspended and sent.failed:
            self.cursor.progress.lanes.extend_suspensions(seconds)
        self._release(releases)

    def _release(self, releases: list[_Release]) -> None:
        if not releases:
            return
        if not all(release.delay for release in releases):
            self.cursor.progress.rewind()
        try:
            with self.database.begin("release", releases[0].row.job_id) as session:
                for row, delay, error in releases:
                    self.store.inbox.release(session, [row], delay=delay, error=error)
        except DatabaseUnavailable as outage:
            self._unpublished += [release.row for release in releases]
            log.warning("relay: could not release %d leases yet: %s", len(releases), outage)

    def _remove_outside(self, rows: list[InboxRow]) -> None:
        """Delete the published rows of plain tasks and resolve their dead letters, since no worker will.

        A crash just before this publishes them twice. The fence is deleted too, in case the task has become a job.
        """
        if not rows:
            return
        with self.database.begin("forget_sent") as session:
            for row in sorted(rows, key=lambda row: row.key):
                fence = self.store.fence.get(session, row.key, lock=True)
                if fence is not None and fence.state is not FenceState.WAITING:
                    continue  # a worker has taken it as a job
                if self.store.inbox.claim(session, row.key, row.generation) is None:
                    continue
                self.store.dead_letters.resolve(session, row.key, "relay")
                self.store.fence.forget(session, row.key)

    def follow_pauses(self) -> None:
        """Once a second, release resumed rows at their rate, and call `refresh`."""
        now = time.monotonic()
        if now < self._pauses_next:
            return
        self._pauses_next = now + PAUSES_EVERY
        with self.database.begin("pauses") as session:
            self.store.pauses.release(session, self.service)
            self.refresh(session)
        self.survey.is_catalog_stale = False
        self._pauses_next = max(self._pauses_next, now + 4 * (time.monotonic() - now))  # publishing comes first

    def repair_order(self) -> int:
        """Wake rows that missed their turn in the next range of ordering keys, and return their number.

        The same transaction recovers the batches that other relays have abandoned.
        """
        now = time.monotonic()
        if now < self._repair_next:
            return 0
        self._repair_next = now + REPAIR_EVERY
        with self.database.begin("mend_order") as session:
            found = self._repair_keys(session)
            if forgets := self._last_batch.is_recorded and not self._unpublished:
                self._last_batch.forget(session)
            if recovered := self._last_batch.recover_others(session):
                log.warning("relay: resending %d jobs that a relay had leased when it stopped responding", recovered)
        if forgets:
            self._last_batch.rename()
        gap = min((time.monotonic() - now) / REPAIR_SHARE, 10 * REPAIR_EVERY)
        self._repair_next = max(self._repair_next, now + gap)
        return found

    def _repair_keys(self, session: Session) -> int:
        wake = self.store.wake
        after = self._last_repaired_key
        self._last_repaired_key, found = wake.repair(session, self.service, after, REPAIR_KEYS)
        if not (after or self._last_repaired_key):  # that was every key
            self._keys_to_check.clear()
        keys = [self._keys_to_check.pop() for _ in range(min(len(self._keys_to_check), 4 * REPAIR_KEYS))]
        return found + (wake.repair_keys(session, self.service, keys) if keys else 0)


class _Release(NamedTuple):
    """A row that was not published, the seconds until it is due again, and the error to record on it."""

    row: InboxRow
    delay: float = 0.0
    error: str | None = None


class _NotConnected(Exception):
    """Rolls back a lease taken before the broker is connected."""


class Unroutable(HarnessError):
    """The broker cannot accept the message now. The row stays in the inbox with this error."""


class Rejected(Unroutable):
    """The broker will never accept this message, so its job becomes a dead letter."""


@dataclass
class PublishResult:
    """The results of publishing, by row ID. After an `error`, unlisted rows may or may not have been sent."""

    confirmed: set[int] = field(default_factory=set)
    refused: dict[int, Unroutable] = field(default_factory=dict)
    error: Exception | None = None
    #: The rows that caused an error when they were published alone.
    failed: dict[int, Exception] = field(default_factory=dict)


#: Publishes rows and waits for the broker's confirms.
Publish = Callable[[Sequence[InboxRow]], PublishResult]
