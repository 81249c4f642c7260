"""Scan the inbox and the outbox for the rows whose message may hold a value."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.core.message import Message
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


class MessageSearch:
    """The statements of one search."""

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
    ) -> tuple[list[PossibleMatch], int | None]:
        """Return the next rows that fit every clue of one reading, or whose ID has the prefix, newest first.

        The second value is the next call's `before`, and None after the last row.
        """
        values = _bind(service, tenants, before)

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
        edge = f"SELECT id FROM {self._inbox} WHERE id < :before ORDER BY id DESC OFFSET {WINDOW - 1} LIMIT 1"
        last = session.scalar(text(edge), {"before": before})
        query = f"""
            SELECT id, {_TASK_ID} AS task_id, task, queue, body, content_type, content_encoding, headers, properties
            FROM {self._inbox} WHERE id >= {bind(last or 0)} AND {_select(tenants)} AND ({" OR ".join(ways)})
            ORDER BY id DESC LIMIT {MAX_CANDIDATES}"""
        rows = session.execute(text(query), values).all()
        found = [PossibleMatch(row.id, row.task_id, row.task, load_message(row)) for row in rows]
        return found, found[-1].id if len(found) == MAX_CANDIDATES else last

    def count(self, session: Session, service: str, tenants: Tenants, before: int) -> int:
        """Count the rows that a search has not reached."""
        query = text(f"SELECT count(*) FROM {self._inbox} WHERE {_select(tenants)}")
        return int(session.execute(query, _bind(service, tenants, before)).scalar_one())


def _select(tenants: Tenants) -> str:
    return f"id < :before AND service IN (:service, :outbox) {tenants.sql('tenant')}"


def _bind(service: str, tenants: Tenants, before: int) -> dict[str, Any]:
    return {"service": service, "outbox": outbox_service(service), "before": before, **tenants.parameters}
