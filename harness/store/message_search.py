"""Scan the inbox and the outbox for the rows whose message may hold a value."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.arguments.message import Message
from harness.core.text import clean
from harness.schema.tables import OUTBOX_ID, Tables, Tenants, outbox_service
from harness.store.inbox import load_message

#: The rows that one statement looks at, and the most that it returns.
WINDOW = 20_000
MAX_CANDIDATES = 200
_TASK_ID = f"CASE WHEN service = :service THEN job_id ELSE {OUTBOX_ID} END"
#: Matches the bodies whose bytes do not show their values, such as compressed ones.
_IS_OPAQUE = "content_type IS DISTINCT FROM 'application/json' OR substr(body, 1, 1) NOT IN ('[', '{')"


class Clue(NamedTuple):
    """A row fits if its body has all the bytes of one of `pieces`, or if one of `names` is its ID or ends its task."""

    pieces: list[list[bytes]]
    names: list[str]


class PossibleMatch(NamedTuple):
    """A row that may match. A plain task has its own ID as `job_id`."""

    id: int
    job_id: str
    task: str
    message: Message


class Candidates(NamedTuple):
    """The result of one statement. If rows may remain, `before` continues it, after `searched` of the caller's rows."""

    rows: list[PossibleMatch]
    before: int | None = None
    searched: int = 0


class MessageSearch:
    """The statement of a search."""

    def __init__(self, tables: Tables) -> None:
        self._inbox = tables.inbox.fullname

    def read(
        self,
        session: Session,
        service: str,
        tenants: Tenants,
        readings: Sequence[Sequence[Clue]],
        id_prefix: str | None,
        before: int,
    ) -> Candidates:
        """Return the next rows that fit every clue of one reading, or whose ID has the prefix, newest first."""
        values = {"service": service, "outbox": outbox_service(service), "before": before, **tenants.parameters}

        def bind(value: Any) -> str:
            values[name := f"value{len(values)}"] = value
            return f":{name}"

        def fits(clue: Clue) -> str:
            ways = [" AND ".join(f"position({bind(each)} IN body) > 0" for each in piece) for piece in clue.pieces]
            for name in map(bind, map(clean, clue.names)):
                ways.append(f"{_TASK_ID} = {name} OR right(task, length({name})) = {name}")
            return f"({' OR '.join(ways)})"

        ways = [_IS_OPAQUE, *(" AND ".join(map(fits, clues)) for clues in readings)]
        ways += [] if id_prefix is None else [f"starts_with({_TASK_ID}, {bind(id_prefix)})"]
        is_own = f"service IN (:service, :outbox) {tenants.sql('tenant')}"
        query = f"""
            SELECT * FROM (
                SELECT id, {_TASK_ID} AS task_id, task, queue, body, content_type, content_encoding, headers,
                    properties, {is_own} AND ({" OR ".join(ways)}) AS fits,
                    count(*) FILTER (WHERE {is_own}) OVER newer AS searched, row_number() OVER newer AS place
                FROM {self._inbox} WHERE id < :before
                WINDOW newer AS (ORDER BY id DESC ROWS UNBOUNDED PRECEDING) ORDER BY id DESC LIMIT {WINDOW}
            ) looked_at WHERE fits OR place = {WINDOW} ORDER BY id DESC LIMIT {MAX_CANDIDATES}"""
        rows = session.execute(text(query), values).all()
        found = [PossibleMatch(row.id, row.task_id, row.task, load_message(row)) for row in rows if row.fits]
        if rows and (len(rows) == MAX_CANDIDATES or rows[-1].place == WINDOW):
            return Candidates(found, rows[-1].id, rows[-1].searched)
        return Candidates(found)
