"""Transactional sending: turn what Celery publishes into inbox rows in an open transaction.

Each row is written as its message is sent, so PostgreSQL itself discards it when a savepoint is rolled back. A job of
this app becomes an ordinary inbox row. Any other message goes to the outbox (see `harness.relay.outbox`).
"""

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import Context, ContextVar
from dataclasses import dataclass, replace
from functools import partial
from importlib import import_module
from typing import Any

from celery import Celery
from kombu import Queue
from sqlalchemy import event
from sqlalchemy.orm import Session, SessionTransaction

from harness.arguments.message import digest
from harness.brokers.capture import Captured, Sink
from harness.brokers.header_types import mark_types
from harness.brokers.messages import (
    ETA,
    SENT_TO,
    TENANT,
    BrokerMessage,
    build_delivery,
    decode_arguments,
    get_priority,
    header_string,
)
from harness.brokers.outbox import EVENT, as_unrouted, get_publish_time, with_route
from harness.brokers.postgresql import check_size, get_send_timeout, is_postgresql
from harness.core.errors import UsageError
from harness.core.ids import uuid7
from harness.core.text import bounded
from harness.db.charsets.encoding import without_client_escapes
from harness.db.database import call_reconnecting
from harness.db.dbapi.direct import DirectSql
from harness.jobs.send.caller import execute_steps, is_async, is_django, run_steps, unscoped
from harness.runtime import Runtime
from harness.schema.tables import outbox_service
from harness.store.enqueue import Enqueued, Entry, Steps
from harness.store.inbox import Arrival, outside_consumer
from harness.transaction.notify import hint_now
from harness.transaction.transaction import CURRENT, JobTransaction, current_transaction, suspended


@dataclass(slots=True)
class _Block:
    """A `redirect` block. `transaction` belongs to the job in which it was entered, if any."""

    harness: Runtime
    sink: Sink | None
    transaction: Any
    #: The Django database whose transaction `sink` writes to, if any.
    django_alias: str | None
    #: An asyncio task that was created inside the block inherits it, and may outlive it.
    active: bool = True
    #: `sink` commits each message by itself, although the caller has not asked for that.
    stores_alone: bool = False


_BLOCKS: ContextVar[tuple[_Block, ...]] = ContextVar("harness_sending", default=())


@contextmanager
def redirect(
    harness: Runtime, sink: Sink | None, django_alias: str | None = None, *, stores_alone: bool = False
) -> Iterator[None]:
    """Pass the app's messages to `sink` inside the block. With None, publish them immediately."""
    block = _Block(harness, sink, current_transaction(), django_alias, stores_alone=stores_alone)
    _BLOCKS.set((*(outer for outer in _BLOCKS.get() if outer.active), block))
    try:
        yield
    finally:
        block.active = False
        block.sink = None
        block.transaction = None


def current_sink(harness: Runtime) -> Sink | None:
    """Return the sink for a message that is sent now, or None if it goes straight to the broker."""
    if block := _current_block(harness):
        return block.sink
    if (transaction := job_transaction(harness)) is None:
        return None
    enabled = sends_on_commit(harness, harness.app.tasks.get(transaction.options.task))
    return partial(_send_in_job, harness, transaction) if enabled else None


def sends_on_commit(harness: Runtime, job: object) -> bool:
    """Return whether the sends of a job's handler wait for its commit."""
    chosen = getattr(job, "send_on_commit", None)
    return (harness.settings.send_on_commit if chosen is None else chosen) is not False


def is_redirected(app: Celery | None, starter: Context | None) -> bool:
    """Return whether the caller has chosen where `app` sends. `starter` is the context that started its thread."""
    blocks = [block for block in _BLOCKS.get() if block.active and block.transaction is current_transaction()]
    if any(block.sink is None or block.harness.app is app for block in blocks):
        return True
    return starter is not None and any(block.active and block.sink is None for block in starter.get(_BLOCKS, ()))


def is_sent_apart(harness: Runtime) -> bool:
    """Return whether a message sent now leaves at once, only because neither a job nor a block says otherwise."""
    return CURRENT.get() is None and ((block := _current_block(harness)) is None or block.stores_alone)


def store_immediately(harness: Runtime) -> AbstractContextManager[None]:
    """Commit the messages sent in the block to the inbox, unless the caller has chosen where they go."""
    if _current_block(harness) or current_sink(harness):
        return nullcontext()
    return redirect(harness, partial(store_alone, harness), stores_alone=True)


def store_alone(harness: Runtime, captured: Captured) -> None:
    """Commit a message to the inbox in a transaction of its own. Raises DatabaseUnavailable."""
    with suspended():
        call_reconnecting(partial(_commit, harness, captured), get_send_timeout(harness.app.conf))


def _commit(harness: Runtime, captured: Captured) -> None:
    with without_client_escapes(), harness.database.begin("send") as own:
        execute_steps(harness, DirectSql.of(own), _insert(harness, captured))
    if harness.settings.notify:
        hint_now(harness.database, harness.store.wake.channel, harness.settings.service)


def is_dual_write(harness: Runtime) -> bool:
    """Return whether a message sent now would bypass a job's transaction without the handler having asked for that."""
    return current_transaction() is not None and not (_current_block(harness) or current_sink(harness))


def job_transaction(harness: Runtime) -> JobTransaction | None:
    """Return the transaction of the running job, if that belongs to this harness."""
    transaction = current_transaction()
    return transaction if transaction and transaction.database is vars(harness).get("database") else None


def note_deferred_send(harness: Runtime, task_ids: Iterable[object]) -> None:
    """Record that the running job, if there is one, has written messages to a transaction."""
    if (transaction := job_transaction(harness)) is not None:
        transaction.changes.note_sends(task_ids)


def _current_block(harness: Runtime) -> _Block | None:
    for block in reversed(_BLOCKS.get()):
        if block.active and block.harness is harness and block.transaction is current_transaction():
            return block
    return None


def redirect_to_session(harness: Runtime, session: Any) -> AbstractContextManager[None]:
    """Write the app's messages to the transaction of `session`. Raises UsageError if it cannot be used."""
    sink = _build_sink(harness, session)
    alias = None
    if is_django(session):
        capture_on_commit()
        alias = session.alias
    elif (transaction := job_transaction(harness)) and transaction.django_alias and session is transaction.session:
        alias = transaction.django_alias
    return redirect(harness, sink, alias)


def capture_on_commit() -> None:
    """Extend transactional sending to `delay_on_commit()` and `apply_async_on_commit()`."""
    from harness.jobs.send import on_commit  # Django is optional

    on_commit.install(_is_stored)


def _is_stored(app: Celery, alias: str) -> bool:
    """Return whether a message that `app` sends now is written to the transaction of Django's database `alias`."""
    if not hasattr(app, "harness_find_sink") or app.harness_find_sink() is None:
        return False
    harness = Runtime.of(app)
    target = _current_block(harness) or job_transaction(harness)
    return target is not None and target.django_alias == alias


def _build_sink(harness: Runtime, session: Any) -> Sink:
    if (transaction := job_transaction(harness)) and transaction.is_async:
        return partial(_send_in_job, harness, transaction)  # the job's sessions never commit by themselves
    if is_async(session) and not hasattr(unscoped(session), "sync_session"):
        raise UsageError(
            "harness.sending() cannot use an AsyncConnection. Pass an AsyncSession, or await harness.enqueue()."
        )
    return partial(_send, harness, session)


def _send_in_job(harness: Runtime, transaction: JobTransaction, captured: Captured) -> None:
    transaction.changes.note_sends([captured.message.headers.get("id")])
    if captured.other_broker is not None:
        transaction.callbacks.queue.append(captured.publish_to_other_broker)
        transaction.note_callback()
        return
    write = partial(run_steps, harness, transaction.session, _insert(harness, captured), autoflush=False)
    if (nested := transaction.find_nested_session()) is None:
        transaction.write(write)
        transaction.changes.note_write()
    else:
        _Buffer.of(nested).add(nested, write, transaction.changes.note_write)


def _send(harness: Runtime, session: Any, captured: Captured) -> None:
    if captured.other_broker is not None:
        if (transaction := job_transaction(harness)) is None:
            raise UsageError(
                f"{captured.task} was sent with a connection to another broker, but the relay only publishes to the "
                "app's own. Send it after the commit, outside harness.sending()."
            )
        _send_in_job(harness, transaction, captured)
        return
    note_deferred_send(harness, [captured.message.headers.get("id")])
    session = unscoped(session)
    sync = getattr(session, "sync_session", session)
    steps = _insert(harness, captured)
    if isinstance(sync, Session) and _has_just_committed(sync):
        _commit(harness, captured)
    elif sync is not session and not _in_sync_context():
        _Buffer.of(sync).add(sync, partial(run_steps, harness, sync, steps, autoflush=False))
    else:
        run_steps(harness, sync, steps, autoflush=False)  # .delay() never flushes, and may be called in a flush


def _in_sync_context() -> bool:
    """Return whether an AsyncSession can execute SQL without `await` here, as in listeners and `run_sync`."""
    return type(import_module("greenlet").getcurrent()).__module__.startswith("sqlalchemy.")


def _has_just_committed(session: Session) -> bool:
    """Return whether the session is running its `after_commit` listeners, where it cannot execute SQL."""
    transaction = session.get_transaction()
    return transaction is not None and transaction._state.name == "COMMITTED"


def _insert(harness: Runtime, captured: Captured) -> Steps:
    """Return the steps that store a message. Raises UsageError at once if it is too large."""
    if is_postgresql(harness.app.conf):
        captured = prepare_for_transport(harness, captured)
    return insert_job_or_message(harness, captured)


def prepare_for_transport(harness: Runtime, captured: Captured) -> Captured:
    """Add what a message needs on `harness://`. Raises UsageError if it is too large."""
    message = captured.message
    check_size(harness.app.conf, captured.task, len(message.body))
    sent_to = {SENT_TO: [captured.exchange_name, captured.routing_key]} if captured.exchange_name else {}
    message = replace(message, headers=mark_types(message.headers), properties=message.properties | sent_to)
    return replace(captured, message=message)


def insert_job_or_message(harness: Runtime, captured: Captured) -> Steps:
    """Yield the statements that store a message as a job of this app, or else in the outbox."""
    sql = harness.store.enqueueing
    entry = build_job_entry(harness, captured)
    # A job whose ID is already known is published verbatim. As with any .delay(), the worker then decides whether it
    # is a duplicate or a conflict.
    if entry is None or not (yield sql.insert(harness.settings.service, [entry])):
        return (yield from insert_into_outbox(harness, captured))
    return [Enqueued(entry.key.job_id)]


def insert_into_outbox(harness: Runtime, captured: Captured) -> Steps:
    """Yield the statement that stores a message for the relay to publish verbatim."""
    entry = build_outbox_entry(harness, captured)
    yield harness.store.enqueueing.insert_new(entry)
    return [Enqueued(entry.key.job_id)]


def build_job_entry(harness: Runtime, captured: Captured) -> Entry | None:
    """Return the inbox row for a job of this app that is routed directly to a queue, and None for other messages."""
    task: Any = harness.app.tasks.get(captured.task)
    message = captured.message
    if not getattr(task, "is_job", False) or "task" not in message.headers:
        return None
    if captured.exchange_name and not (task.spec.status and _reaches_declared_queue(captured)):
        return None
    try:
        arguments = digest(*decode_arguments(harness.app, message))
    except Exception:
        return None  # the worker records a dead letter
    delivery = build_delivery(BrokerMessage(message, False), task.spec.service, task.spec.consumer, arguments)
    arrival = delivery.arrival
    if delivery.eta is not None:  # the row holds the ETA, so that operators can reschedule it
        headers = message.headers | {"eta": None, ETA: message.headers["eta"]}
        arrival = replace(arrival, message=replace(message, headers=headers))
    return Entry(arrival, eta=delivery.eta, expires=delivery.expires)


def _reaches_declared_queue(captured: Captured) -> bool:
    """Return whether the message's exchange and routing key lead to the queue that is declared with it."""
    return any(
        isinstance(queue, Queue)
        and queue.exchange
        and queue.exchange.name == captured.exchange_name
        and queue.exchange.type in ("direct", "topic")
        and (queue.routing_key == captured.routing_key or _matches_topic(queue, captured.routing_key))
        for queue in captured.declare
    )


def _matches_topic(queue: Queue, routing_key: str) -> bool:
    words = (
        {"*": r"\.[^.]*", "#": r"(\.[^.]*)*"}.get(word, re.escape(f".{word}")) for word in queue.routing_key.split(".")
    )
    return queue.exchange.type == "topic" and re.fullmatch("".join(words), f".{routing_key}") is not None


def build_outbox_entry(harness: Runtime, captured: Captured) -> Entry:
    """Return the outbox row for a message. It has its own ID, because plain tasks are not deduplicated."""
    service = harness.settings.service
    task = bounded(captured.task or EVENT, 255)
    tenant = header_string(captured.message.headers.get(TENANT))
    consumer = outside_consumer(service, task)
    if captured.exchange_name and is_postgresql(harness.app.conf):
        captured = as_unrouted(harness.app, captured)
    arrival = Arrival(
        outbox_service(service),
        consumer,
        task,
        uuid7(),
        with_route(captured),
        tenant=tenant,
        priority=get_priority(captured.message),
    )
    # Any delay counts from the statement instead of the transaction, which keeps the messages in order.
    publish_at = get_publish_time(captured)
    return Entry(arrival, delay=1e-6) if publish_at is None else Entry(arrival, eta=publish_at)


class _Buffer:
    """Hold messages until a session's transaction or savepoint commits, because `.delay()` cannot await an INSERT."""

    def __init__(self, session: Session) -> None:
        self._pending: list[tuple[SessionTransaction, Callable[[], object]]] = []
        event.listen(session, "before_commit", self._write)
        event.listen(session, "after_transaction_end", self._discard)

    @classmethod
    def of(cls, session: Session) -> _Buffer:
        if cls not in session.info:
            session.info[cls] = cls(session)
        buffer: _Buffer = session.info[cls]
        return buffer

    def add(self, session: Session, *steps: Callable[[], object]) -> None:
        self._pending += [(_innermost(session) or session.begin(), step) for step in steps]

    def _write(self, session: Session) -> None:
        """Write the messages of the transaction or savepoint that is about to commit."""
        current = _innermost(session)
        due = [item for item in self._pending if item[0] is current]
        self._discard(session, current)
        for _, write in due:
            session.connection()  # sends the SAVEPOINTs that SQLAlchemy has put off
            write()

    def _discard(self, session: Session, ended: SessionTransaction | None) -> None:
        self._pending = [item for item in self._pending if item[0] is not ended]


def _innermost(session: Session) -> SessionTransaction | None:
    return session.get_nested_transaction() or session.get_transaction()
