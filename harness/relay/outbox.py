"""The outbox: inbox rows that the relay publishes verbatim and then deletes.

These rows hold messages that no fence protects, such as plain tasks. They are stored under the service name
`<service>/outbox`. No real service can have that name, so a relay that predates the outbox never mistakes them for
jobs.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from itertools import count
from typing import Any

from sqlalchemy import Row, TextClause, text
from sqlalchemy.orm import Session

from harness.relay.lane_search import LaneIndex, SearchState, dump_shares
from harness.relay.lanes import Read
from harness.relay.leasing import BATCH_BYTES, BYTES_BEFORE, ReadShares
from harness.schema.relay_error import PAUSED, RECHECK_AT
from harness.schema.tables import outbox_service, tables_of
from harness.store.pauses import Pauses

_COLUMNS = (
    "id, task, job_id, generation, dispatches, content_type, content_encoding, headers, properties, queue, tenant, "
    "ordering_key, relay_error"
)


class Outbox:
    """The statements for one service's outbox, and one relay's position in it. `only` restricts it to one queue."""

    def __init__(self, schema: str, service: str, *, highest_first: bool, only: str | None = None) -> None:
        tables = tables_of(schema)
        table = self._table = tables.inbox.fullname
        self._service = service
        self._highest_first = highest_first
        self._only = only
        self._index = LaneIndex(tables.inbox)
        self._pauses = Pauses(tables.pauses, tables.inbox)
        self._lock = cache(self._lock_statement)
        self.progress = SearchState()
        #: Whether more rows may be due after the last batch.
        self.has_more = False
        self._delete = text(f"DELETE FROM {table} WHERE id = ANY(:ids)")
        self._postpone = text(
            f"UPDATE {table} SET leased_until = clock_timestamp() + :delay * interval '1 second', "
            "relay_error = :error, dispatches = dispatches + :rejected WHERE id = :id"
        )

    def lock_due(self, session: Session, limit: int) -> Sequence[Row[Any]]:
        """Lock up to `limit` due rows until the transaction ends, and return them in publishing order.

        Queues and tenants take turns within a priority, and paused rows are set aside. If the caller leaves any of
        the rows due, it should call `progress.rewind()`.
        """
        lanes = self.progress.lanes
        owner = outbox_service(self._service)
        if self._only is not None and lanes.queues is None:
            lanes.queues = {session.execute(text("SELECT hashtext(:queue)"), {"queue": self._only}).scalar_one()}
        self._index.begin_batch(session, owner, self.progress)

        def read(values: Mapping[str, Any]) -> Sequence[Row[Any]]:
            terms = {"service": owner, "of_service": self._service, "bytes": BATCH_BYTES}
            return session.execute(self._lock(self._pauses.exists(session)), {**values, **terms}).all()

        return self.take(read, limit)

    def take(self, read_shares: ReadShares, limit: int) -> Sequence[Row[Any]]:
        """Do what `lock_due` does with the lanes that are known. They are unchanged if `read_shares` raises."""
        lanes = self.progress.lanes
        rows: Sequence[Row[Any]] = ()
        if shares := lanes.shares(limit, {}, highest_first=self._highest_first):
            rows = read_shares({"shares": dump_shares(shares), "limit": limit})
        read = [Read(row.share, (row.due, row.id), row.paused or row.body is not None) for row in rows]
        lanes.advance(shares, read, cut_short=len(rows) >= limit)
        self.has_more = self.progress.finish_batch(len(rows))
        sign = -1 if self._highest_first else 1
        # Interleave the lanes, so that each is served even if the caller stops early.
        ranks: dict[int, Iterator[int]] = defaultdict(count)
        free = sorted((row for row in rows if row.body is not None), key=lambda row: (row.due, row.id))
        return sorted(free, key=lambda row: (sign * shares[row.share].lane.priority, next(ranks[row.share])))

    def skip_batch(self) -> None:
        """Note a batch for which nothing was due."""
        self.has_more = self.progress.finish_batch(0)

    def _lock_statement(self, pauses: bool) -> TextClause:
        paused = self._pauses.holds("d", ":of_service") if pauses else "false"
        due = self._index.lock_shares(f"{_COLUMNS}, body, octet_length(body) AS size")
        return text(f"""
            WITH due AS MATERIALIZED ({due} LIMIT :limit),
                judged AS MATERIALIZED (SELECT d.*, {paused} AS paused FROM due d),
                set_aside AS (
                    UPDATE {self._table} SET leased_until = {RECHECK_AT}, relay_error = '{PAUSED}'
                    WHERE id = ANY(ARRAY(SELECT id FROM judged WHERE paused))
                )
            SELECT {_COLUMNS}, share, due, paused,
                CASE WHEN NOT paused AND {BYTES_BEFORE} < :bytes THEN body END AS body
            FROM judged""")

    def delete(self, session: Session, ids: list[int]) -> None:
        if ids:
            session.execute(self._delete, {"ids": ids})

    def postpone(self, session: Session, row_id: int, delay: float, error: str, *, rejected: bool) -> None:
        """Retry a row in `delay` seconds. Its `dispatches` column counts rejections, but not outages."""
        session.execute(self._postpone, {"id": row_id, "delay": delay, "error": error, "rejected": int(rejected)})
