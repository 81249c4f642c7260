"""Commit the messages that are published to `harness://`."""

from collections.abc import Sequence
from functools import partial
from itertools import groupby
from typing import NamedTuple

from harness.brokers.capture import Captured
from harness.brokers.postgresql import get_send_timeout
from harness.db.charsets.encoding import without_client_escapes
from harness.db.database import call_reconnecting
from harness.db.dbapi.direct import DirectSql
from harness.jobs.send.caller import execute, run_steps
from harness.jobs.send.sending import build_job_entry, build_outbox_entry, insert_job_or_message, prepare_for_transport
from harness.relay.functions import NotCovered, TransportFunctions
from harness.runtime import Runtime
from harness.store.enqueue import DROP_PARTS, Entry
from harness.store.fence import Key
from harness.transaction.notify import hint_now
from harness.transaction.second_connection import require_connection_to_send
from harness.transaction.transaction import current_transaction, suspended

#: A body of more bytes is sent in parts. In one statement, it would take thirteen times its size in PostgreSQL.
LARGE_BODY = 4 * 2**20
_MAY_CREATE_TEMPORARY = "SELECT has_database_privilege(current_database(), 'TEMPORARY')"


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
    idle_timeout = timeout if harness.database.test_connection is None else None
    # With a COMMIT of its own, or a send that has timed out would be stored once the server gets to it.
    with harness.database.begin_directly("send") as sql:
        new = _insert(harness, sql, [message.entry for message in messages], idle_timeout)
        # A job whose ID is known goes to the outbox. A worker then decides whether it is a duplicate or a conflict.
        known = []
        for message in messages:
            if message.entry.key in new:
                new.remove(message.entry.key)
            elif message.is_job:
                known.append(build_outbox_entry(harness, message.captured))
        if known:
            _insert(harness, sql, known, idle_timeout)


def _insert(harness: Runtime, sql: DirectSql, entries: Sequence[Entry], idle_timeout: float | None) -> set[Key]:
    """Insert rows in the given order, and return the keys of the jobs that were new."""
    functions = harness.store.get(TransportFunctions)
    if not (any(map(_is_large, entries)) and sql.first_row(_MAY_CREATE_TEMPORARY, {})[0]):
        return functions.send(sql, entries, idle_timeout)
    new = functions.send(sql, [], idle_timeout)  # sets the timeout
    for is_large, group in groupby(entries, _is_large):
        if is_large:
            new.update(entry.key for entry in group if _insert_in_parts(harness, sql, entry))
        else:
            new |= functions.send(sql, list(group), idle_timeout)
    return new


def _is_large(entry: Entry) -> bool:
    return len(entry.arrival.message.body) > LARGE_BODY and entry.arrival.ordering_key is None


def _insert_in_parts(harness: Runtime, sql: DirectSql, entry: Entry) -> bool:
    """Insert a large row, and return whether it was new."""
    enqueueing = harness.store.enqueueing
    connection = sql.get_session().connection()
    for statement in enqueueing.store_parts(entry):
        execute(harness, connection, statement)
    added = execute(harness, connection, enqueueing.insert_from_parts(entry))
    execute(harness, connection, DROP_PARTS)
    return bool(added)
