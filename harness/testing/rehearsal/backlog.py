"""Tell the test which jobs and tasks its worker has yet to finish, from the journal and the inbox."""

import time
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from sqlalchemy import func, select

from harness.arguments.message import job_key
from harness.db.database import Database
from harness.schema.tables import outbox_service, tables_of
from harness.store.inbox import loads
from harness.testing.rehearsal.journal import (
    Fetched,
    MessageEvent,
    Published,
    Reached,
    Ready,
    Requeued,
    Resized,
    RunEnded,
    Settled,
    WorkerJournal,
)
from harness.testing.rehearsal.steps import HandlerStep
from harness.worker.reporting.runs import RunOutcome


@dataclass(slots=True)
class History:
    """The events of one ID."""

    events: list[MessageEvent] = field(default_factory=list)
    #: The monotonic time since which all of its runs have raised `NotReady`.
    not_ready_since: float | None = None
    _by_kind: dict[type, list[Any]] = field(default_factory=lambda: defaultdict(list))

    def select[E: MessageEvent](self, kind: type[E]) -> list[E]:
        return self._by_kind[kind]

    def count(self, kind: type[MessageEvent]) -> int:
        return len(self.select(kind))

    @property
    def steps(self) -> list[HandlerStep]:
        """The first pass at each position, in any call of the handler."""
        steps: dict[object, HandlerStep] = {}
        for event in self.select(Reached):
            steps.setdefault(event.step.position, event.step)
        return [*steps.values()]

    def add(self, event: MessageEvent) -> None:
        self.events.append(event)
        self._by_kind[type(event)].append(event)
        if isinstance(event, RunEnded):
            is_waiting = event.outcome is RunOutcome.postponed
            self.not_ready_since = (self.not_ready_since or time.monotonic()) if is_waiting else None


@dataclass(frozen=True, slots=True)
class Unfinished:
    """A message or inbox row. `excuse` says why the rehearsal does not wait for it, and is empty if it does."""

    id: str
    task: str
    #: None if the worker has received it.
    queue: str | None
    excuse: str


class WorkerBacklog:
    """The work that has been sent since this object was created.

    Args:
        journal: The worker's journal.
        database: The database with the inbox.
        schema: The harness's schema.
        service: The worker's service.
    """

    worker: Ready

    def __init__(self, journal: WorkerJournal, database: Database, schema: str, service: str) -> None:
        self._journal = journal
        self._database = database
        self._inbox = tables_of(schema).inbox
        self._services = (service, outbox_service(service))
        self._histories: dict[str, History] = defaultdict(History)
        self._ignored: set[str] = set()
        #: The IDs that had not ended at a call of `forget`.
        self.leftovers: set[str] = set()
        self.has_spare_process = False
        self.forget()

    def forget(self) -> None:
        """Ignore all work that exists by now, even if it is retried later."""
        self.refresh()
        self.leftovers.update((row[0] for row in self._read_inbox()), (each.id for each in self.list_messages(0.0)))
        self._ignored.update(self._histories, self.leftovers)
        self._histories.clear()

    def refresh(self) -> bool:
        """Read the journal. Return whether a message has moved since the last call."""
        has_moved = False
        for event in self._journal.read_new():
            if isinstance(event, Ready):
                self.worker = event
            elif isinstance(event, Resized):
                self.has_spare_process = event.has_spare
            elif (job_id := job_key(event.id, b"")) not in self._ignored:
                self._histories[job_id].add(event)
                has_moved |= isinstance(event, Published | Fetched | Requeued)
        return has_moved

    def has_news(self) -> bool:
        return self._journal.has_new()

    def is_ignored(self, job_id: str) -> bool:
        return job_id in self._ignored

    def get_history(self, job_id: str) -> History:
        return self._histories[job_id]

    def list_histories(self) -> list[History]:
        return [*self._histories.values()]

    def count_sent(self) -> Counter[str]:
        """Return the number of IDs that were sent for each task."""
        events = (event for history in self._histories.values() for event in history.events)
        tasks = {event.id: event.task for event in events if isinstance(event, Published | Fetched)}
        return Counter(tasks.values())

    def list_unfinished(self, horizon: float) -> list[Unfinished]:
        """Return what has not ended. Work that is due in more than `horizon` seconds has an excuse."""
        self.refresh()
        unfinished = self.list_messages(horizon)
        for job_id, task, queue, due_in in self._read_inbox():
            if job_id not in self._ignored:
                unfinished.append(Unfinished(job_id, task, queue, self._excuse(queue, due_in, horizon)))
        # A row is deleted only after its message is in the journal, so a second look finds one that has just gone.
        return unfinished + self.list_messages(horizon) if self.refresh() else unfinished

    def list_messages(self, horizon: float) -> list[Unfinished]:
        """Return the part of `list_unfinished` that the journal shows, without a query."""
        unfinished = []
        for job_id, history in self._histories.items():
            received = history.select(Fetched)
            published = [] if self.worker.has_own_transport else history.select(Published)
            requeued = 0 if self.worker.has_own_transport else history.count(Requeued)
            if max(len(published) + requeued, len(received)) > history.count(Settled):
                newest = (published or received)[-1]
                queue = newest.queue if isinstance(newest, Published) and not received else None
                due_in = (newest.due or 0.0) - time.time()
                unfinished.append(Unfinished(job_id, newest.task, queue, self._excuse(queue, due_in, horizon)))
        return unfinished

    def _excuse(self, queue: str | None, due_in: float, horizon: float) -> str:
        if queue is not None and queue not in self.worker.queues:
            return f"the worker does not consume its queue {queue!r}"
        return f"it is not due within {horizon:g} s" if due_in > horizon else ""

    def _read_inbox(self) -> list[tuple[str, str, str, float]]:
        """Return the ID, task and queue of each row, and the seconds until it is due."""
        row = self._inbox.c
        due_in = func.extract("epoch", func.least(row.available_at, func.now() + func.make_interval(1)) - func.now())
        query = select(row.job_id, row.headers, row.task, row.queue, due_in).where(row.service.in_(self._services))
        with self._database.begin() as session:
            rows = session.execute(query).all()
        return [(_get_id(key, headers), task, queue, float(seconds)) for key, headers, task, queue, seconds in rows]


def _get_id(key: str, headers: bytes) -> str:
    """Return the ID in a row's message. A plain task's row has another key, because two messages may share an ID."""
    with suppress(Exception):  # another test may have left an unreadable row
        return job_key(loads(bytes(headers))["id"], b"")
    return key
