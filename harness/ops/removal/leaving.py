"""Hand a service's waiting work to the broker, so that plain Celery workers can run it after the harness is removed."""

import sys
from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any

from kombu import Producer
from sqlalchemy import (
    BigInteger,
    Boolean,
    ColumnElement,
    and_,
    any_,
    column,
    delete,
    false,
    func,
    literal,
    not_,
    or_,
    select,
    text,
)
from sqlalchemy.dialects.postgresql import ARRAY
from sqlalchemy.orm import Session

from harness.arguments.message import Message, digest
from harness.brokers.messages import BrokerMessage, decode_arguments, decode_payload, get_job_id, parse_timestamp
from harness.brokers.outbox import EVENT, publish_stored
from harness.brokers.postgresql import is_postgresql
from harness.brokers.publisher import Publisher, connect, is_rejection, past_times
from harness.canvas.builtins import BUILTIN_JOBS
from harness.core.errors import NoRoute, Refused
from harness.core.task_names import ALERT, DISCARD, PRUNE, REPLAY, SEAL
from harness.ops.access.identity import Permission
from harness.ops.access.scope import Collaborator
from harness.ops.removal.copies import find_live_services
from harness.runtime import Runtime
from harness.schema import capabilities
from harness.schema.relay_error import IN_FLIGHT
from harness.schema.tables import is_outbox, outbox_service
from harness.store.audit import Action
from harness.store.enqueue import get_stored_digest
from harness.store.fence import FenceState, Key
from harness.store.inbox import InboxRow, load_message
from harness.store.state import ALIVE
from harness.transport.revocations import find_revoked

#: The harness's own tasks, which mean nothing to plain Celery.
OWN_TASKS = (ALERT, DISCARD, PRUNE, REPLAY, SEAL)
#: Rows per transaction.
BATCH = 100
_IN_MAP = "it is part of a map of jobs, which only a worker with the harness can finish"


@dataclass
class Departure:
    """The work that a service still has in the harness.

    Attributes:
        waiting_tasks: Jobs and plain tasks that can go to the broker.
        ordered_tasks: Those of them that wait for an earlier job of their ordering key.
        other_messages: Messages that are not tasks, and can go to the broker too.
        revoked_tasks: Tasks that were revoked on `harness://`. They are deleted, because plain Celery would run them.
        maintenance_tasks: Messages of the harness's own tasks. They are deleted.
        duplicates: Further messages of jobs that wait or have finished. They are deleted.
        beat_entries: The harness's entries in django-celery-beat.
        running_tasks: Tasks and messages that the broker or a worker has. Only a harness worker may finish them.
        paused_tasks: Tasks and messages that stay until they are resumed or cancelled.
        open_dead_letters: Dead letters that stay until they are replayed or discarded.
        rows_of_other_services: Inbox rows that stay until their own service leaves.
        rejected: The error for each task or message that the broker did not accept, by ID. These stay too.
    """

    waiting_tasks: int
    ordered_tasks: int
    other_messages: int
    revoked_tasks: int
    maintenance_tasks: int
    duplicates: int
    beat_entries: int
    running_tasks: int
    paused_tasks: int
    open_dead_letters: int
    rows_of_other_services: int
    rejected: dict[str, str] = field(default_factory=dict)


class Leaver(Collaborator):
    """Prepare a service for the removal of the harness. This requires every permission."""

    def count(self) -> Departure:
        """Count what `leave` would hand over, and what would stay."""
        self.scope.require_everything(*Permission)
        inbox = self.store.inbox.table
        letters = self.store.dead_letters.table
        rows = select(func.count()).select_from(inbox)
        is_maintenance = inbox.c.task.in_(OWN_TASKS)
        open_letters = select(func.count()).where(letters.c.service == self.service, letters.c.resolved_at.is_(None))
        is_behind = text(f"sequence IS NOT NULL AND NOT ({self.store.inbox.order.is_first('inbox')})")
        entries = _find_beat_entries()
        with self.scope.begin() as session:
            duplicates = _find_duplicates(self.harness, session).row_ids
            tasks = rows.where(self._is_ours(), ~is_maintenance, _is_among(inbox.c.id, duplicates).is_(False))
            free = tasks.where(self._is_free(session))
            is_revoked = _is_among(inbox.c.id, find_revoked(session, self.harness))
            waiting = free.where(inbox.c.task != EVENT, is_revoked.is_(False))
            return Departure(
                waiting_tasks=session.scalars(waiting).one(),
                ordered_tasks=session.scalars(waiting.where(is_behind)).one(),
                other_messages=session.scalars(free.where(inbox.c.task == EVENT)).one(),
                revoked_tasks=session.scalars(free.where(is_revoked)).one(),
                maintenance_tasks=session.scalars(rows.where(self._is_ours(), is_maintenance)).one(),
                duplicates=len(duplicates),
                beat_entries=0 if entries is None else entries.count(),
                running_tasks=session.scalars(tasks.where(text(IN_FLIGHT))).one() + self._count_tracked_runs(session),
                paused_tasks=session.scalars(tasks.where(self._is_paused(session))).one(),
                open_dead_letters=session.scalars(open_letters).one(),
                rows_of_other_services=session.scalars(rows.where(~self._is_ours())).one(),
            )

    def leave(self, *, ignore_order: bool = False) -> Departure:
        """Publish each waiting task with its due time as the ETA, delete its row, and remove the entries from beat.

        A row is deleted only after the broker has accepted its message, so an interruption can repeat one batch.

        Args:
            ignore_order: Hand over the jobs that wait for their turn too, although they may then run out of order.

        Raises:
            Refused: The app has no broker, a worker is live, a task is running, a job waits for its turn, or two
                different jobs have one ID. Nothing was changed.
        """
        found = self.count()
        self.check(found, ignore_order=ignore_order)
        self._delete_obsolete()
        found.waiting_tasks = found.other_messages = 0
        after = 0
        while rows := self._hand_over_batch(after, found):
            after = rows[-1].id
        if (entries := _find_beat_entries()) is not None:
            for entry in entries:
                entry.delete()  # unlike a bulk delete, this tells a running beat
        return found

    def check(self, found: Departure, *, ignore_order: bool) -> None:
        """Raise Refused if `leave` must not start with these counts."""
        if is_postgresql(self.harness.app.conf):
            raise Refused("Nothing was changed: plain Celery cannot use harness://. Set the new broker's URL first.")
        with self.scope.begin() as session:
            is_live = self.service in find_live_services(session, self.store.tables)
        if is_live:
            raise Refused(
                f"Nothing was changed: a worker of {self.service} has used the database in the last {ALIVE} seconds. "
                "Stop the workers, and wait that long."
            )
        if found.running_tasks:
            raise Refused(
                f"Nothing was changed: {found.running_tasks} of the tasks are in the broker or were interrupted, so "
                "sending them again could run them twice. Let a worker finish them, and then stop it."
            )
        if found.ordered_tasks and not ignore_order:
            raise Refused(
                f"Nothing was changed: {found.ordered_tasks} of the jobs wait for an earlier job of their ordering "
                "key, and plain Celery would not wait. Let a worker finish them, or add --ignore-order."
            )

    def _is_ours(self) -> ColumnElement[bool]:
        return self.store.inbox.table.c.service.in_((self.service, outbox_service(self.service)))

    def _is_free(self, session: Session) -> ColumnElement[bool]:
        return and_(text(f"NOT ({IN_FLIGHT})"), not_(self._is_paused(session)))

    def _is_paused(self, session: Session) -> ColumnElement[bool]:
        """Ask the pauses themselves, because only a running relay marks and releases their rows."""
        pauses = self.store.inbox.pauses
        if not capabilities.has(session, pauses.table, "SELECT"):
            return false()
        condition = text(f"SELECT {pauses.matches('inbox', ':paused_service', 'p.rate IS NULL')}")
        return condition.bindparams(paused_service=self.service).columns(column("paused", Boolean)).scalar_subquery()

    def _count_tracked_runs(self, session: Session) -> int:
        """Count the runs that a worker has left behind. Another worker would turn them into dead letters."""
        runs = self.store.tables.tracked_runs
        if not capabilities.has(session, runs, "SELECT"):
            return 0
        return session.scalars(select(func.count()).where(runs.c.service == self.service)).one()

    def _delete_obsolete(self) -> None:
        """Delete the duplicates, the revoked tasks and the maintenance tasks."""
        inbox = self.store.inbox.table
        with self.scope.begin() as session:
            found = _find_duplicates(self.harness, session)
            if found.conflicts:
                raise Refused(
                    f"Nothing was changed: {len(found.conflicts)} of the job IDs were used again with other arguments, "
                    f"such as {min(found.conflicts)!r}. Let a worker turn those messages into dead letters, or cancel "
                    "them."
                )
            is_revoked = and_(_is_among(inbox.c.id, find_revoked(session, self.harness)), self._is_free(session))
            obsolete = or_(_is_among(inbox.c.id, found.row_ids), is_revoked, inbox.c.task.in_(OWN_TASKS))
            session.execute(delete(inbox).where(self._is_ours(), obsolete))

    def _hand_over_batch(self, after: int, found: Departure) -> list[InboxRow]:
        inbox = self.store.inbox.table
        with self.scope.begin() as session:
            page = select(inbox.c.id).where(self._is_ours(), self._is_free(session), inbox.c.id > after)
            row_ids = session.scalars(page.order_by(inbox.c.id).limit(BATCH).with_for_update()).all()
            rows = [row for row_id in row_ids if (row := self.store.inbox.get(session, row_id))]
            rejected: dict[int, Exception] = {row.id: Refused(_IN_MAP) for row in rows if self._is_in_map(row)}
            plain = [row for row in rows if row.id not in rejected]
            rejected |= self._publish_jobs([row for row in plain if not is_outbox(row.service)])
            rejected |= self._publish_messages([row for row in plain if is_outbox(row.service)])
            session.execute(delete(inbox).where(inbox.c.id.in_(set(row_ids) - rejected.keys())))
            if job_ids := [row.job_id for row in rows if row.id not in rejected]:
                self.scope.audit_action(session, Action.handed_over, None, jobs=job_ids)
        found.waiting_tasks += sum(row.task != EVENT for row in rows if row.id not in rejected)
        found.other_messages += sum(row.task == EVENT for row in rows if row.id not in rejected)
        found.rejected |= {row.job_id: str(rejected[row.id]) for row in rows if row.id in rejected}
        return rows

    def _is_in_map(self, row: InboxRow) -> bool:
        """Return whether a row is or leads to a built-in job, which plain Celery would discard."""
        with suppress(Exception):  # most messages have no chord
            if decode_payload(row.message, self.harness.accepts)[2]["chord"]["task"] in BUILTIN_JOBS:
                return True
        return row.task in BUILTIN_JOBS

    def _publish_jobs(self, rows: Sequence[InboxRow]) -> dict[int, Exception]:
        """Publish jobs, and return the error of each one that the broker rejects. Raises if it is unavailable."""
        # The relay drops the ETA of a job that has a generation, because it has already waited.
        timed = [replace(row, generation=0, message=_with_eta(row)) for row in rows]
        with closing(Publisher(self.harness.app)) as publisher:
            sent = publisher(timed)
        if sent.error is not None:
            raise sent.error
        return {row.id: sent.refused[row.id] for row in rows if row.id not in sent.confirmed}

    def _publish_messages(self, rows: Sequence[InboxRow]) -> dict[int, Exception]:
        """Do the same for the outbox, whose messages keep their exchange."""
        rejected: dict[int, Exception] = {}
        pending = list(reversed(rows))
        while pending:
            with connect(self.harness.app) as connection:
                producer = Producer(connection.default_channel, auto_declare=False)
                try:
                    while pending:
                        row = pending.pop()
                        publish_stored(self.harness.app, producer, _with_eta(row))
                except Exception as error:
                    if not (isinstance(error, NoRoute) or is_rejection(error)):
                        raise
                    rejected[row.id] = error  # it may have closed the channel, so the next message gets a new one
        return rejected


def _with_eta(row: InboxRow) -> Message:
    """Return the row's message, with an ETA that is no earlier than its due time."""
    headers = row.message.headers
    if "eta" in past_times(row):  # the row has replaced it, and an operator may have moved that forward
        headers = headers | {"eta": None}
    if row.available_at > (parse_timestamp(headers.get("eta")) or datetime.now(UTC)):
        headers = headers | {"eta": row.available_at.astimezone(UTC).isoformat()}
    return replace(row.message, headers=headers)


def _is_among(row_id: ColumnElement[int], row_ids: Collection[int]) -> ColumnElement[bool]:
    """Like `in_`, with one parameter for any number of IDs."""
    return row_id == any_(literal(list(row_ids), ARRAY(BigInteger)))


def _find_beat_entries() -> Any:
    """Return the harness's rows in django-celery-beat, or None. Other schedulers drop entries that are not declared."""
    models = sys.modules.get("django_celery_beat.models")
    return None if models is None else models.PeriodicTask.objects.filter(task__in=OWN_TASKS)


@dataclass
class Duplicates:
    """The inbox rows that repeat a job.

    Attributes:
        row_ids: The rows whose job has finished, or waits in another row.
        conflicts: The job IDs that a row uses with other arguments.
    """

    row_ids: set[int] = field(default_factory=set)
    conflicts: set[str] = field(default_factory=set)


def _find_duplicates(harness: Runtime, session: Session) -> Duplicates:
    """Return the service's duplicates. A second send of a job waits in the outbox until a worker judges it."""
    inbox = harness.store.inbox.table
    fences = harness.store.tables.processed_jobs
    service = harness.settings.service
    same_job = (fences.c.job_id == inbox.c.job_id) & (fences.c.consumer == inbox.c.consumer)
    finished = (
        select(inbox.c.id).join(fences, same_job).where(inbox.c.service == service, fences.c.state == FenceState.DONE)
    )
    found = Duplicates(set(session.scalars(finished)))
    jobs = harness.jobs()
    in_outbox = select(*harness.store.inbox.columns).where(
        inbox.c.service == outbox_service(service), inbox.c.task.in_(jobs)
    )
    first_digests: dict[Key, bytes] = {}
    for row in session.execute(in_outbox.order_by(inbox.c.id).execution_options(yield_per=100)):
        message = load_message(row)
        key = Key(get_job_id(BrokerMessage(message, False)), jobs[row.task].consumer)
        own = _read_digest(harness, message)
        look = harness.store.enqueueing.look([key])
        stored = session.execute(look.sql, look.values).one()
        if stored.state in (FenceState.DONE, FenceState.DEAD) or stored.row_id is not None:
            known = get_stored_digest(stored, lambda other: _read_digest(harness, other))
        elif key in first_digests:
            known = first_digests[key]
        else:
            first_digests[key] = own
            continue
        if known is None or known == own or harness.store.forms.is_same(row.task, message, known):
            found.row_ids.add(row.id)
        else:
            found.conflicts.add(key.job_id)
    return found


def _read_digest(harness: Runtime, message: Message) -> bytes:
    """Return the digest of a message's arguments, or its body if they cannot be decoded."""
    try:
        return digest(*decode_arguments(harness.app, message))
    except Exception:
        return message.body
