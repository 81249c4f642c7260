"""The inbox rows that wait for the transaction which sent them.

Such a row names that transaction in `sender`, and is due at `sender_until`, when the wait ends in any case. Whatever
gives the row another due time, such as a retry or an operator, has ended the wait too.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import Any, NamedTuple

from sqlalchemy.orm import Session

from harness.db.dbapi.direct import DirectSql
from harness.schema import capabilities
from harness.schema.tables import Tables
from harness.store.fence import Key, SenderCheck

WAITS_FOR_SENDER = "(sender IS NOT NULL AND available_at = sender_until)"
#: The rows whose senders the relay follows.
IS_FOLLOWED = "sender IS NOT NULL AND sender_until > now()"
#: The most rows that one statement wakes.
WAKE_BATCH = 1000
_IS_JOB = "consumer = %(consumer)s AND job_id = %(job_id)s"


class OpenSender(NamedTuple):
    """A transaction that has not ended, the time until which a job may wait for it, and the seconds until then."""

    name: str
    until: datetime
    seconds: float


class Followed(NamedTuple):
    """The number of senders for which rows were waiting, and of the rows that no longer do."""

    senders: int
    woken: int


class SenderWaits:
    """Queries on `inbox.sender`."""

    def __init__(self, tables: Tables) -> None:
        self._inbox = tables.inbox.fullname
        self.function = f"{tables.inbox.schema}.open_senders"
        #: The channel on which a worker announces that a job has begun to wait.
        self.channel = f"senders_{tables.inbox.schema}"[:63]

    def is_available(self, sql: Session | DirectSql) -> bool:
        """Return whether the schema and this role's privileges let jobs wait."""
        return capabilities.has(sql, f"{self.function}()", "EXECUTE", per_job=True)

    def build_check(self, sql: DirectSql, names: Sequence[str]) -> SenderCheck | None:
        """Return what the statement that takes a job's fence has to ask, or None if jobs cannot wait."""
        return SenderCheck(self.function, ",".join(names)) if self.is_available(sql) else None

    def find_open(
        self, sql: DirectSql, key: Key, names: Sequence[str], longest: float, expires: datetime | None
    ) -> OpenSender | None:
        """Return a sender that has not ended, if any.

        A wait lasts `longest` seconds from when it first began. It leaves a job that `expires` half of its time, and at
        least a second.
        """
        query = f"""SELECT name, until, extract(epoch FROM until - now())::float8
            FROM unnest({self.function}(string_to_array(%(senders)s, ','))) AS name, LATERAL (
                SELECT CAST(%(expires)s AS timestamptz) AS expires
            ) job, coalesce(
                (
                    SELECT least(sender_until, CASE WHEN sender IS NOT NULL THEN available_at END)
                    FROM {self._inbox} WHERE {_IS_JOB}
                ),
                least(
                    now() + make_interval(secs => %(longest)s),
                    expires - greatest((expires - now()) / 2, interval '1 s')
                )
            ) AS until LIMIT 1"""
        values = key._asdict() | {"senders": ",".join(names), "longest": longest, "expires": expires}
        row = sql.first_row(query, values)
        return None if row is None else OpenSender(*row)

    def park(self, sql: DirectSql, key: Key, sender: OpenSender, lost: int) -> None:
        """Make a row that was just deferred wait for `sender`. `lost` counts its deliveries without an outcome."""
        statement = f"""UPDATE {self._inbox} SET sender = %(name)s, sender_until = %(until)s, available_at = %(until)s,
            deliveries = %(lost)s WHERE {_IS_JOB} RETURNING 1"""
        values: dict[str, Any] = {"name": sender.name, "until": sender.until, "lost": lost}
        sql.first_row(statement, key._asdict() | values)

    def wake(self, sql: DirectSql, service: str) -> Followed:
        """Make due the rows whose sender has ended, or is waiting for their result."""
        followed = f"service = %(service)s AND {IS_FOLLOWED}"
        statement = f"""
            WITH followed AS MATERIALIZED (
                SELECT ARRAY(SELECT DISTINCT sender FROM {self._inbox} WHERE {followed}) AS names
            ), ended AS MATERIALIZED (
                SELECT unnest(names) AS name FROM followed EXCEPT SELECT unnest({self.function}(names)) FROM followed
            ), woken AS (
                UPDATE {self._inbox} SET sender = NULL,
                    available_at = CASE WHEN {WAITS_FOR_SENDER} THEN now() ELSE available_at END
                WHERE id = ANY(ARRAY(
                    SELECT id FROM {self._inbox}
                    WHERE EXISTS (SELECT FROM ended) AND {followed} AND sender = ANY(ARRAY(SELECT name FROM ended))
                    ORDER BY sender_until LIMIT {WAKE_BATCH} FOR UPDATE SKIP LOCKED
                )) RETURNING 1
            ) SELECT cardinality(names), (SELECT count(*) FROM woken) FROM followed"""
        return Followed(*sql.first_row(statement, {"service": service}))
