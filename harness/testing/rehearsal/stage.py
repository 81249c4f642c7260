"""The test's view of a rehearsing worker, and the messages that it sends to that worker."""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from kombu import Producer
from sqlalchemy import func, select, update

from harness.db.database import Database
from harness.db.dbapi.direct import DirectSql
from harness.delivery.after_commit.callback_claims import CALLBACKS_OF
from harness.store.inbox import loads
from harness.store.store import Store
from harness.testing.rehearsal.backlog import Unfinished, WorkerBacklog
from harness.testing.rehearsal.journal import Fetched, Settled, WorkerJournal
from harness.testing.rehearsal.messages import describe_publication, publish
from harness.testing.rehearsal.report import RehearsalError
from harness.testing.rehearsal.steps import SPARE_PROCESS

#: Seconds for which a job may keep raising `NotReady`, and for which a dead job's followers may wait for it.
PATIENCE = 3.0
#: Seconds between two checks of a condition while the worker reports nothing, and between two looks at its journal.
_POLL = 0.03
_GLANCE = 0.003


class SignatureSender:
    """Reports the test's messages to the journal, because `prepare` may send jobs too."""

    def __init__(self, journal: WorkerJournal) -> None:
        self._journal = journal
        #: The arguments of `Producer.publish` for each ID that the last `send` has published.
        self._published: dict[str, tuple[Any, dict[str, Any]]] = {}

    @contextmanager
    def reporting(self) -> Iterator[None]:
        send = partial(publish, self._journal, Producer.publish)

        def record(producer: Producer, body: Any, *args: Any, **options: Any) -> Any:
            if (event := describe_publication(body, options)) is not None:
                self._published[event.id] = body, options
            return send(producer, body, *args, **options)

        with mock.patch.object(Producer, "publish", record):
            yield

    def send(self, signature: Any, job_id: str) -> None:
        self._published.clear()
        signature.apply_async(task_id=job_id, countdown=None, eta=None)

    def send_again(self, signature: Any, job_id: str) -> None:
        """Publish the same message, as a broker's redelivery would: a sender's own deduplication does not see that."""
        if job_id not in self._published:  # it was written to the inbox
            self.send(signature, job_id)
            return
        body, options = self._published[job_id]
        self.publish(signature.app, {"body": body, **options})

    def publish(self, app: Any, arguments: Mapping[str, Any]) -> None:
        """Call `Producer.publish`."""
        with app.producer_or_acquire() as producer:
            producer.publish(**arguments)


@dataclass(frozen=True)
class Stage:
    """The state that all runs of one rehearsal share.

    Attributes:
        folder: The rehearsal's folder.
        seconds: The maximum time for a job to end.
        check_worker: Raises WorkerFailed if the worker has exited.
    """

    folder: Path
    database: Database
    store: Store
    service: str
    backlog: WorkerBacklog
    sender: SignatureSender
    seconds: float
    check_worker: Callable[[], object]

    def wait(self, condition: Callable[[], object], seconds: float | None = None) -> bool:
        """Poll a condition, and return whether it has held in time."""
        deadline = time.monotonic() + (self.seconds if seconds is None else seconds)
        while True:
            self.backlog.refresh()
            if condition():
                return True
            if time.monotonic() > deadline:
                return False
            self.check_worker()
            self._wait_for_news()

    def _wait_for_news(self) -> None:
        deadline = time.monotonic() + _POLL
        time.sleep(_GLANCE)
        while not self.backlog.has_news() and time.monotonic() < deadline:
            time.sleep(_GLANCE)

    def list_messages(self) -> list[Unfinished]:
        return self.backlog.list_messages(horizon=self.seconds / 2)

    def list_unfinished(self) -> list[Unfinished]:
        return self.backlog.list_unfinished(horizon=self.seconds / 2)

    def is_quiet(self) -> bool:
        """Return whether all work has ended that is worth waiting for."""
        return self._may_wait(self.list_messages()) and self._may_wait(self.list_unfinished())

    def _may_wait(self, unfinished: list[Unfinished]) -> bool:
        return all(each.excuse or self.is_not_ready(each.id) for each in unfinished)

    def is_not_ready(self, job_id: str) -> bool:
        since = self.backlog.get_history(job_id).not_ready_since
        return since is not None and time.monotonic() - since > PATIENCE

    def expire_callback_claims(self, job_id: str) -> None:
        """End the leases that a killed process has held for a job's callbacks, without waiting for their expiry."""
        inbox = self.store.tables.inbox
        holders = self.store.holders
        history = self.backlog.get_history(job_id)
        query = select(inbox.c.id, inbox.c.generation, inbox.c.headers).where(inbox.c.service == self.service)
        with self.database.begin() as session:
            claims = [row for row in session.execute(query) if _is_callback_claim(row.headers, job_id)]
            self.backlog.refresh()
            if history.count(Fetched) > history.count(Settled):  # a process may still be running the callbacks
                return
            for claim in claims:
                if holders.is_alive(session, claim.generation):
                    holders.release(DirectSql.of(session), claim.generation)
                    due = update(inbox).values(available_at=func.now(), leased_until=None)
                    session.execute(due.where(inbox.c.id == claim.id))

    def set_spare_process(self, is_wanted: bool) -> None:
        if is_wanted:
            (self.folder / SPARE_PROCESS).touch()
        else:
            (self.folder / SPARE_PROCESS).unlink(missing_ok=True)
        if not self.wait(lambda: self.backlog.has_spare_process == is_wanted):
            raise RehearsalError(
                "The worker's pool did not change its size. Let its other tasks end before a rehearsal."
            )


def _is_callback_claim(headers: bytes, job_id: str) -> bool:
    with suppress(Exception):  # another test may have left an unreadable row
        return bool(loads(bytes(headers)).get(CALLBACKS_OF) == job_id)
    return False


@contextmanager
def open_stage(
    folder: Path, database_url: str, schema: str, service: str, seconds: float, check_worker: Callable[[], object]
) -> Iterator[Stage]:
    """Connect to the database and the journal of a worker that is ready to rehearse."""
    if not 0 < seconds < float("inf"):
        raise RehearsalError(f"seconds must be a positive number, got {seconds!r}.")
    database = Database(database_url)
    journal = WorkerJournal(folder)
    sender = SignatureSender(journal)
    try:
        backlog = WorkerBacklog(journal, database, schema, service)
        with sender.reporting():
            yield Stage(folder, database, Store.of(schema), service, backlog, sender, seconds, check_worker)
    finally:
        (folder / SPARE_PROCESS).unlink(missing_ok=True)
        database.dispose()
