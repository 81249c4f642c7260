"""A hash chain that exposes modified, deleted and inserted audit entries.

Each seal is a SHA-256 over the previous seal and the row. docs/reference/tables.md has the format and
examples/audit/check_export.py verifies it, so change all three together.
"""

import json
import logging
import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from hashlib import sha256
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError
from urllib.parse import unquote
from urllib.request import Request, urlopen

from sqlalchemy import func, insert, select, text
from sqlalchemy.orm import Session

from harness.core.text import basic_auth, masked
from harness.db.database import Database
from harness.runtime import Runtime
from harness.schema.tables import Tables
from harness.store.store import Store

log = logging.getLogger("harness.audit")
# Chain heads must be logged even at Celery's default level, WARNING.
log.setLevel(logging.INFO)

#: Rows that one transaction seals, or one query reads.
BATCH = 5000
#: Maximum number of rows sealed in one run.
MAX_ROWS_PER_RUN = 50_000
#: Seconds to wait for transactions that have written to the audit log and are still open.
WRITER_TIMEOUT = 2.0
#: Maximum number of differences described. All are counted.
MAX_DESCRIBED = 20
#: A lower bound for all row IDs.
BEGIN = -(2**63)


@dataclass(frozen=True, slots=True)
class SealedRow:
    """An audit row and its seal. `row` is None if deleted, and `hash` if unsealed.

    `message` is the current SHA-256 of the retained message. `erased` names the actor and reason of an erasure.
    """

    id: int
    row: dict[str, Any] | None
    previous: bytes | None
    hash: bytes | None
    message: str | None = None
    erased: str | None = None


def digest(row: dict[str, Any]) -> bytes:
    """Return the SHA-256 of the row's canonical JSON (RFC 8785; values are only strings and integers)."""
    canonical = json.dumps(row, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
    return sha256(canonical.encode()).digest()


def link(previous: bytes | None, row: dict[str, Any]) -> bytes:
    """Compute a row's seal from the previous seal."""
    return sha256((previous or b"") + digest(row)).digest()


# Read whole rows, so that columns from newer releases are sealed too. `details` stays text to avoid differences in
# number formatting. OFFSET 0 forces an index lookup per ID instead of a join over the whole log.
_PAGE = """
    SET LOCAL timezone = 'UTC';
    SELECT page.id, a.whole, s.previous, s.hash{columns}
    FROM (
        (SELECT id FROM {log} WHERE id > :after ORDER BY id LIMIT :limit)
        UNION
        (SELECT last_id FROM {seals} WHERE last_id > :after ORDER BY last_id LIMIT :limit)
        {orphans}
        ORDER BY 1 LIMIT :limit
    ) page
    LEFT JOIN LATERAL (
        SELECT (to_jsonb(l) || jsonb_build_object('details', l.details::text))::text AS whole
        FROM {log} l WHERE l.id = page.id OFFSET 0
    ) a ON true
    LEFT JOIN LATERAL (SELECT previous, hash FROM {seals} WHERE last_id = page.id OFFSET 0) s ON true
    {joins}
    ORDER BY page.id
"""
# Messages are hashed on the server.
_MESSAGES = {
    "columns": ", m.made, e.erased",
    "orphans": """UNION
        (SELECT audit_id FROM {messages} WHERE audit_id > :after ORDER BY audit_id LIMIT :limit)""",
    "joins": """LEFT JOIN LATERAL (
        SELECT encode(sha256(
            sha256(body) || sha256(headers) || sha256(properties) || sha256(convert_to(about, 'UTF8'))
        ), 'hex') AS made
        FROM {messages} WHERE audit_id = page.id OFFSET 0
    ) m ON true
    LEFT JOIN LATERAL (
        SELECT 'erased by ' || x.actor || coalesce(': ' || x.reason, '') AS erased
        FROM {log} l CROSS JOIN LATERAL (SELECT * FROM {log} WHERE letter_id = l.letter_id OFFSET 0) x
        WHERE m.made IS NULL AND l.id = page.id
          AND x.action = 'erased' AND x.details @> jsonb_build_object('audit_id', page.id)
        ORDER BY x.id LIMIT 1
    ) e ON true""",
}


def _page(
    session: Session, tables: Tables, after: int, messages: bool = False, size: int | None = None
) -> list[SealedRow]:
    """Read the next rows and seals, and with `messages` the state of their retained messages."""
    names = {"log": tables.audit_log.fullname, "seals": tables.audit_seals.fullname}
    names["messages"] = tables.audit_messages.fullname
    more = {name: sql.format(**names) if messages else "" for name, sql in _MESSAGES.items()}
    rows = session.execute(text(_PAGE.format(**names, **more)), {"after": after, "limit": min(size or BATCH, BATCH)})
    return [SealedRow(row[0], _without_nulls(row[1]), _bytes(row[2]), _bytes(row[3]), *row[4:]) for row in rows]


def _without_nulls(row: str | None) -> dict[str, Any] | None:
    """Drop NULL columns, so that adding a column changes no seal."""
    if row is None:
        return None
    return {name: value for name, value in json.loads(row).items() if value is not None}


def _bytes(value: Any) -> bytes | None:
    return None if value is None else bytes(value)


# -- seal --------------------------------------------------------------------------------------------------------------


def seal(database: Database, store: Store, limit: int = MAX_ROWS_PER_RUN) -> int:
    """Seal up to about `limit` rows, log the chain head and return their number. Concurrent callers return 0."""
    count = 0
    made = BATCH
    while made == BATCH and count < limit:
        with database.begin("seal") as session:
            seals = _seal_batch(session, store.tables)
        made = len(seals)
        count += made
        if seals:
            log.info("audit log: sealed up to row %d, head %s", seals[-1]["last_id"], seals[-1]["hash"].hex())
    return count


def _seal_batch(session: Session, tables: Tables) -> list[dict[str, Any]]:
    """Seal the rows after the last seal, in ID order.

    IDs are assigned before commit, so a row is sealed only once no smaller ID can still appear. An unsealed row among
    sealed ones therefore indicates tampering.
    """
    audit = tables.audit_log
    seals = tables.audit_seals
    if not session.scalar(select(func.pg_try_advisory_xact_lock(func.hashtextextended(seals.fullname, 0)))):
        return []
    newest = select(seals.c.last_id, seals.c.hash).order_by(seals.c.last_id.desc()).limit(1)
    last, head = session.execute(newest).first() or (0, None)
    # Read `top` first: writers of smaller IDs have committed by the end of the wait.
    top = session.scalar(select(func.max(audit.c.id))) or 0
    complete = top <= last or _wait_for_writers(session, audit.fullname)
    made: list[dict[str, Any]] = []
    for entry in _page(session, tables, last):
        if entry.row is None or entry.id > top or not (complete or entry.id == last + 1):
            break
        previous, head, last = head, link(head, entry.row), entry.id
        made.append({"first_id": last, "last_id": last, "previous": previous, "hash": head})
    if made:
        session.execute(insert(seals), made)
    return made


# A writer holds this lock from before it draws an ID until its commit is visible. Prepared transactions have no PID
# and their virtual transaction ID can change, so they always match.
_WRITERS = text("""
    SELECT virtualtransaction FROM pg_locks
    WHERE locktype = 'relation' AND relation = CAST(:table AS regclass) AND mode = 'RowExclusiveLock' AND granted
      AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
      AND (pid IS NULL OR CAST(:before AS text[]) IS NULL OR virtualtransaction = ANY(CAST(:before AS text[])))
""")


def _wait_for_writers(session: Session, table: str) -> bool:
    """Wait for the current audit writers to finish. Return False on timeout."""
    until = time.monotonic() + WRITER_TIMEOUT
    before = None
    while before := [*session.execute(_WRITERS, {"table": table, "before": before}).scalars()]:
        if time.monotonic() > until:
            return False
        time.sleep(0.02)
    return True


def newest_head(database: Database, store: Store) -> tuple[int, str] | None:
    """Return the ID and hash of the newest seal, or None."""
    seals = store.tables.audit_seals
    with database.begin("audit") as session:
        row = session.execute(select(seals.c.last_id, seals.c.hash).order_by(seals.c.last_id.desc()).limit(1)).first()
    return None if row is None else (row.last_id, bytes(row.hash).hex())


class Sealer:
    """Seal the log and publish its head to `harness_audit_head`: at startup, after sealing and after a failure."""

    def __init__(self) -> None:
        self._head_is_pending = True

    def __call__(self, harness: Runtime) -> int:
        """Seal new rows and return their number. Raises DatabaseUnavailable."""
        count = seal(harness.database, harness.store)
        destination = harness.settings.audit_head
        self._head_is_pending = self._head_is_pending or count > 0
        if destination is None or not self._head_is_pending:
            return count
        if (newest := newest_head(harness.database, harness.store)) is not None:
            schema = harness.settings.schema_name
            now = datetime.now(UTC).isoformat(timespec="seconds")
            head = {"at": now, "service": harness.settings.service, "schema": schema, "row": newest[0]}
            try:
                _publish_head(destination, json.dumps(head | {"head": newest[1]}))
            except (OSError, HTTPException) as error:
                log.error("audit log: cannot publish the chain head to %s, will retry: %s", masked(destination), error)
                return count
        self._head_is_pending = False
        return count


def _publish_head(destination: str, head: str) -> None:
    """POST the head to a URL, using its credentials for Basic auth, or append it to a file."""
    if destination.startswith(("http://", "https://")):
        scheme, user, host = re.fullmatch(r"(https?://)(?:([^/@]*)@)?(.*)", destination, re.DOTALL).groups()  # type: ignore
        headers = {"Content-Type": "application/json"}
        if user:
            headers["Authorization"] = basic_auth(unquote(user))
        request = Request(scheme + host, head.encode(), headers)
        try:
            with urlopen(request, timeout=10) as response:
                response.read(1000)
        except HTTPError as error:
            error.close()  # it holds the connection
            raise
        return
    with open(destination, "a", encoding="utf-8") as file:
        file.write(head + "\n")


# -- verify ------------------------------------------------------------------------------------------------------------


@dataclass
class Findings:
    """The result of `verify`: row counts, the chain `head`, and the first `differences` described in `named`."""

    sealed: int = 0
    waiting: int = 0
    erased: int = 0
    head: str | None = None
    differences: int = 0
    named: list[str] = field(default_factory=list)

    def add_difference(self, what: str) -> None:
        self.differences += 1
        if len(self.named) < MAX_DESCRIBED:
            self.named.append(what)


@contextmanager
def reading(database: Database) -> Iterator[Session]:
    """Open a read-only transaction with a stable snapshot."""
    with database.begin("audit") as session:
        session.execute(text("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY"))
        yield session


def chain(
    session: Session,
    store: Store,
    after: int = BEGIN,
    progress: Callable[[int], None] = lambda rows: None,
    size: int | None = None,
) -> Iterator[SealedRow]:
    """Yield the rows and seals after an ID. `progress` receives the running count, and `size` limits a query."""
    rows = 0
    while page := _page(session, store.tables, after, messages=True, size=size):
        yield from page
        after, rows = page[-1].id, rows + len(page)
        progress(rows)


def verify(
    database: Database,
    store: Store,
    heads: Iterable[str] = (),
    progress: Callable[[int], None] = lambda rows: None,
    newest: int | None = None,
    recheck: datetime | None = None,
) -> Findings:
    """Check each row against its seal, and each seal against its predecessor.

    `newest` limits the check to that many sealed and unsealed rows. `heads` must occur in the chain: only a head stored
    elsewhere exposes a chain that was rewritten entirely. `recheck` starts at the rows that were the newest at that
    time, and stops at the first difference.
    """
    found = Findings()
    missing = dict.fromkeys(heads)
    head = None
    with reading(database) as session:
        seals = store.tables.audit_seals
        after = BEGIN
        last = session.scalar(select(func.max(seals.c.last_id)))
        if newest is not None:
            before = select(seals.c.last_id, seals.c.hash).order_by(seals.c.last_id.desc()).offset(newest).limit(1)
            if recheck is not None:
                before = before.where(seals.c.sealed_at <= recheck)
            if (row := session.execute(before).first()) is not None:
                after = row.last_id
                head = bytes(row.hash)
        for entry in chain(session, store, after, progress, newest and newest + 1):
            if recheck is not None and found.differences:
                break
            found.erased += entry.erased is not None
            if entry.hash is None and entry.row is not None and (last is None or entry.id > last):
                if found.waiting == newest:
                    break
                found.waiting += 1
                if mismatch := _find_message_mismatch(entry):
                    found.add_difference(f"row {entry.id}: {mismatch}")
                continue
            if mismatch := _find_seal_mismatch(entry, head) or _find_message_mismatch(entry):
                found.add_difference(f"row {entry.id}: {mismatch}")
            if entry.hash is not None:
                head = entry.hash
                found.sealed += 1
                missing.pop(head.hex(), None)
    found.head = None if head is None else head.hex()
    for each in missing:
        found.add_difference(f"head {each}: not found in the chain. The log was truncated or resealed")
    return found


def _find_seal_mismatch(entry: SealedRow, head: bytes | None) -> str | None:
    """Describe a mismatch between a row, its seal and the previous seal `head`."""
    if entry.hash is None and entry.row is None:
        return "there is a message, but no row"
    if entry.hash is None:
        return "it was inserted after later rows had been sealed"
    if entry.row is None:
        return "it was deleted"
    if link(entry.previous, entry.row) != entry.hash:
        return "the row or its seal was changed"
    if entry.previous != head:
        return "its seal does not follow the previous one. Earlier rows were deleted, or seals were changed"
    return None


def _find_message_mismatch(entry: SealedRow) -> str | None:
    """Describe a change to a row's retained message."""
    sealed = None if entry.row is None else entry.row.get("message_sha256")
    if sealed == entry.message or entry.erased:
        return None
    if entry.message is None:
        return "its message was deleted"
    return "its message was changed" if sealed else "a message was added later"
