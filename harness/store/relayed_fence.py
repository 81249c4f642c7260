"""Take a relayed job's fence and inbox row in one round trip.

A job that starts uses the `claim_job` function, because planning the two statements costs PostgreSQL more than running
them. A function's plans are cached, and unlike prepared statements they also work behind a pooler.
"""

from typing import Any

from harness.arguments.message import Message
from harness.db.dbapi.direct import DirectSql
from harness.schema import capabilities
from harness.store.fence import Fence, FenceRequest, Key, Taken, add_check
from harness.store.inbox import InboxRow, RowLock, loads
from harness.store.leases.holders import Holders


class RelayedFence:
    """The equivalents of `Fence.acquire`, followed by locking or deleting the job's inbox row."""

    def __init__(self, schema: str, fence: Fence, holders: Holders) -> None:
        self._fence = fence
        self._pin = f"({holders.pin_query})"
        self._name = f"{schema}.claim_job"
        self._call = (
            f"FROM {self._name}(%(job_id)s, %(consumer)s, %(generation)s, %(digest)s, %(result)s, "
            "%(remember)s, %(wait)s, %(idle)s, %(usual)s)"
        )

    def is_available(self, sql: DirectSql) -> bool:
        """Return whether this role may call the function."""
        return capabilities.has(sql, f"{self._name}()", "EXECUTE", per_job=True)

    def call(self, sql: DirectSql, request: FenceRequest, generation: int) -> tuple[Taken | None, InboxRow | None]:
        """Take the fence as done and delete the row. Each is returned as None if it belongs to another delivery."""
        pin = "NULL" if request.pins is None else self._pin
        statement = f"SELECT {pin}, *{request.tripwire.columns if request.tripwire else ''} {self._call}"
        parameters = request.get_parameters() | {"generation": generation, "run": request.pins}
        if (found := sql.first_row(add_check(statement, request.check), parameters)) is None:
            return None, None
        names, result, *values = found
        xid = None
        if request.tripwire:
            *values, _, xid = values
        taken = Taken(result, xid, None if request.pins is None else set(names or ()))
        return taken, None if values[0] is None else build_row(request.key, generation, values)

    def lock(self, sql: DirectSql, request: FenceRequest, row: RowLock) -> tuple[Taken | None, InboxRow | None]:
        """Like `call`, but take the fence in any state and only lock the row."""
        # The reference to `fence` makes PostgreSQL take the locks in this order.
        statement = (
            f"WITH fence AS ({self._fence.build_acquire(request)}) SELECT locked.*, fence.* "
            f"FROM fence LEFT JOIN LATERAL ({row.build_query('num_nulls(fence.result) >= 0')}) locked ON true"
        )
        found = sql.first_row(statement, request.get_parameters() | row.get_parameters())
        width = len(row.columns)
        if found is None or (taken := request.read_taken(found[width:])) is None:
            return None, None
        if found[0] is None:  # the snapshot lacks a row that the fence's last holder has just deleted and stored again
            return taken, row.take(sql)
        return taken, row.read_row(found[:width])


def build_row(key: Key, generation: int, values: Any) -> InboxRow:
    """Convert the inbox columns that `claim_job` and `claim_run` return."""
    row_id, service, task, body, content_type, encoding, headers, properties, queue, digest, *others = values
    return InboxRow(
        id=row_id,
        service=service,
        consumer=key.consumer,
        task=task,
        job_id=key.job_id,
        message=Message(bytes(body), content_type, encoding, loads(bytes(headers)), loads(bytes(properties)), queue),
        digest=None if digest is None else bytes(digest),
        generation=generation,
        **dict(zip(_OTHER_COLUMNS, others, strict=True)),
    )


_OTHER_COLUMNS = (
    *("ordering_key", "sequence", "tenant", "priority", "correlation_id", "attempts", "deliveries", "dispatches"),
    *("failures", "letter_id", "created_at", "available_at"),
)
