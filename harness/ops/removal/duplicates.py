"""Find the stored messages that a worker would not run, because their job's ID is already in use."""

from __future__ import annotations

from dataclasses import dataclass, field

from sqlalchemy import select
from sqlalchemy.orm import Session

from harness.arguments.message import Message, digest
from harness.brokers.messages import BrokerMessage, decode_arguments, get_job_id
from harness.runtime import Runtime
from harness.schema.tables import outbox_service
from harness.store.enqueue import get_stored_digest
from harness.store.fence import FenceState, Key
from harness.store.inbox import load_message


@dataclass
class Duplicates:
    """The inbox rows that repeat a job.

    Attributes:
        row_ids: The rows whose job has finished, or waits in another row.
        conflicts: The job IDs that a row uses with other arguments.
    """

    row_ids: set[int] = field(default_factory=set)
    conflicts: set[str] = field(default_factory=set)


def find_duplicates(harness: Runtime, session: Session) -> Duplicates:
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
