"""Ask PostgreSQL for the name of a sender's transaction. No other module sends a statement for that."""

import secrets
from typing import Any

from harness.core.senders import LAST_SEND, LOCK_CLASS, SERVER, SenderName
from harness.db.dbapi import batching
from harness.db.dbapi.drivers import TxStatus, get_backend_pid, get_status, is_asyncpg, strip_proxies, unwrap
from harness.jobs.send.senders.side_connection import SideConnection
from harness.jobs.send.senders.transaction import Link, SenderAborted, SenderTransaction
from harness.runtime import Runtime

_XID = "pg_current_xact_id_if_assigned()::text"
#: A standby cannot assign an ID, and an error would end the application's transaction.
_NEW_XID = "CASE WHEN NOT pg_is_in_recovery() THEN pg_current_xact_id()::text END"
_XID_OF_BACKEND = (
    "(SELECT backend_xid::text FROM pg_stat_get_activity({})), pg_snapshot_xmax(pg_current_snapshot())::text"
)
#: No system has larger process IDs. A pooler makes up a number of 32 bits.
_LARGEST_PID = 2**22
#: A transaction that waits for more results releases all of its jobs. The server's table of locks is finite.
MAX_RELEASES = 64


def find_name(harness: Runtime, sender: SenderTransaction, *, may_connect: bool) -> SenderName | None:
    """Return the name of a transaction that has written, locked a row or has changes to flush."""
    if sender.is_reused:
        sender.name = None
        sender.released.clear()
    if sender.name is not None:
        return sender.name
    for link in sender.list_links(harness, may_connect=may_connect):
        if link.will_write or not sender.is_unwritten:
            sender.name = _ask_in_place(sender, link) if _can_ask(sender, link) else _ask_aside(harness, sender, link)
        if sender.name is not None:
            sender.raw = link.raw if sender.name.kind == "xid" else None
            return sender.name
    sender.is_unwritten = True
    return None


def release(harness: Runtime, sender: SenderTransaction, send: int, *, is_own: bool) -> None:
    """Let the jobs of one of a named transaction's sends start. Unless it `is_own`, its connection may be in use."""
    assert sender.name is not None
    if LAST_SEND in sender.released:
        return
    if len(sender.released) >= MAX_RELEASES:
        send = LAST_SEND
    lock = sender.name.get_release_lock(send)
    if is_own and _can_ask(sender, Link(sender.raw)):
        _select(sender.raw, f"pg_advisory_xact_lock_shared{lock}")
    else:
        SideConnection.of(harness.database).hold(harness.database, lock, sender)
    sender.released.add(send)


def _can_ask(sender: SenderTransaction, link: Link) -> bool:
    """Return whether a statement can be run in the transaction now, without an `await`."""
    raw = link.raw
    if raw is None or is_asyncpg(raw):
        return False
    status = get_status(raw)
    if batching.is_async_adapter(raw):  # libpq can block instead, unless a coroutine is using it
        return status == TxStatus.OPEN and sender.is_in_own_thread and not unwrap(raw).lock.locked()
    return status == TxStatus.OPEN or (status == TxStatus.IDLE and link.will_write and not raw.autocommit)


def _ask_in_place(sender: SenderTransaction, link: Link) -> SenderName | None:
    server, xid = _select(link.raw, f"{SERVER}, {_NEW_XID if link.will_write else _XID}")
    return SenderName(server, "xid", int(xid)) if xid else None


def _select(raw: Any, columns: str) -> list[Any]:
    try:
        return _fetch(raw, columns)
    except Exception as error:
        if get_status(raw) == TxStatus.FAILED:  # as after a cancel. Its COMMIT would roll back without an error
            raise SenderAborted(f"PostgreSQL has aborted the transaction that sends this job: {error}") from error
        raise


def _fetch(raw: Any, columns: str) -> list[Any]:
    if not batching.is_async_adapter(raw):
        return [*batching.run(raw, f"SELECT {columns}")[0]]
    result = strip_proxies(unwrap(raw)).pgconn.exec_(f"SELECT {columns}".encode())
    if result.error_message:
        raise RuntimeError(result.get_error_message())
    return [(result.get_value(0, column) or b"").decode() for column in range(result.nfields)]


def _ask_aside(harness: Runtime, sender: SenderTransaction, link: Link) -> SenderName | None:
    """Look the transaction up by its backend's PID. For changes that are not flushed yet, take a lock instead."""
    side = SideConnection.of(harness.database)
    pid = None if link.raw is None else get_backend_pid(link.raw)
    if pid is not None and not 0 < pid <= _LARGEST_PID:
        return None
    if link.will_write:
        number = 1 + secrets.randbelow(2**31 - 1)
        [server] = side.hold(harness.database, (LOCK_CLASS, number), sender, SERVER)
        return SenderName(server, "lock", number)
    if get_status(link.raw) not in (TxStatus.OPEN, TxStatus.BUSY):
        return None
    server, xid, horizon = side.ask(harness.database, f"{SERVER}, {_XID_OF_BACKEND.format(pid)}")
    return SenderName(server, "xid", _add_epoch(int(xid), int(horizon))) if xid else None


def _add_epoch(xid: int, near: int) -> int:
    """Return the 64-bit ID that ends in the 32 bits of `xid` and is closest to the recent ID `near`."""
    return near + (xid - near + 2**31) % 2**32 - 2**31
