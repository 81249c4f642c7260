"""Commit the messages that are published to `harness://`."""

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from harness.brokers.capture import Captured
from harness.brokers.postgresql import get_send_timeout
from harness.db.database import call_reconnecting
from harness.db.encoding import without_client_escapes
from harness.jobs.caller import run_steps
from harness.jobs.sending import build_job_entry, build_outbox_entry, insert_job_or_message, prepare_for_transport
from harness.relay.functions import NotCovered, TransportFunctions
from harness.runtime import Runtime
from harness.store.enqueue import Entry
from harness.transaction.notify import hint_now
from harness.transaction.second_connection import require_connection_to_send
from harness.transaction.transaction import current_transaction, suspended


class Outgoing(NamedTuple):
    """A message and its row. Every attempt sends the same row, so one that has arrived after all is not added twice."""

    captured: Captured
    entry: Entry
    is_job: bool


def prepare(harness: Runtime, captured: Captured) -> Outgoing:
    """Build a message's row. Raises UsageError if it is too large."""
    captured = prepare_for_transport(harness, captured)
    job = build_job_entry(harness, captured)
    return Outgoing(captured, job or build_outbox_entry(harness, captured), job is not None)


def require_connection(harness: Runtime) -> None:
    """Raise NoSecondConnection if the caller's transaction may be what a pooler waits for. A job checks itself."""
    if current_transaction() is None and harness.adapters.may_be_in_transaction():
        require_connection_to_send(harness.database)


def store(harness: Runtime, messages: Sequence[Outgoing]) -> None:
    """Commit messages in one transaction of their own. Raises DatabaseUnavailable."""
    require_connection(harness)
    timeout = get_send_timeout(harness.app.conf)
    with suspended(), without_client_escapes():
        call_reconnecting(partial(_commit, harness, messages, timeout), timeout)


def _commit(harness: Runtime, messages: Sequence[Outgoing], timeout: float | None) -> None:
    try:
        _call_function(harness, messages, timeout)
    except NotCovered:
        with harness.database.begin("send") as session:
            for message in messages:
                run_steps(harness, session, insert_job_or_message(harness, message.captured))
    if harness.settings.notify:
        hint_now(harness.database, harness.store.wake.channel, harness.settings.service)


def _call_function(harness: Runtime, messages: Sequence[Outgoing], timeout: float | None) -> None:
    functions = harness.store.get(TransportFunctions)
    idle_timeout = timeout if harness.database.test_connection is None else None
    # With a COMMIT of its own, or a send that has timed out would be stored once the server gets to it.
    with harness.database.begin_directly("send") as sql:
        new = functions.send(sql, [message.entry for message in messages], idle_timeout)
        # A job whose ID is known goes to the outbox. A worker then decides whether it is a duplicate or a conflict.
        known = []
        for message in messages:
            if message.entry.key in new:
                new.remove(message.entry.key)
            elif message.is_job:
                known.append(build_outbox_entry(harness, message.captured))
        if known:
            functions.send(sql, known, idle_timeout)
