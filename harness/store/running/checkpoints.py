"""Checkpoints of long jobs. The latest one is stored in the fence's `result` column until the job is done."""

import json
from typing import Any, NamedTuple

from harness.core.errors import UsageError
from harness.db.dbapi.direct import DirectSql
from harness.schema.tables import Tables
from harness.store.fence import Key

_PREFIX = b"checkpoint "
#: The most bytes of JSON in a state. Each checkpoint writes its whole state and reads it back.
MAX_STATE_BYTES = 16 * 2**20
_TOO_LARGE = (
    f"job.checkpoint(state): state exceeds {MAX_STATE_BYTES // 2**20} MiB as JSON. Store the data in a table or a "
    "file, and pass a position or a key."
)


class Checkpoint(NamedTuple):
    """A job's committed progress. `number` counts its checkpoints; 0 means that it has none."""

    number: int = 0
    state: Any = None

    def encode(self) -> bytes:
        """Return the stored form. Raises UsageError if the state is too large or would not survive as JSON."""
        try:
            fits = _subtract_size(MAX_STATE_BYTES, self.state) >= 0
            text = json.dumps(self.state, allow_nan=False) if fits else None
        except (TypeError, ValueError, RecursionError) as error:
            raise UsageError(f"job.checkpoint(state): state must be a JSON value. {error}.") from error
        if text is None or len(text) > MAX_STATE_BYTES:
            raise UsageError(_TOO_LARGE)
        return _PREFIX + f"[{self.number}, {text}]".encode()

    @classmethod
    def decode(cls, stored: bytes | memoryview | None) -> Checkpoint:
        """Read the `result` column of a fence."""
        data = bytes(stored or b"")
        return cls(*json.loads(data.removeprefix(_PREFIX))) if data.startswith(_PREFIX) else cls()


class RunningRow(NamedTuple):
    """The inbox row from which a job resumes: its deliveries, its lease in seconds, and whether it is locked."""

    deliveries: int
    lease: float
    is_locked: bool


class Checkpoints:
    """The statement that stores a checkpoint."""

    def __init__(self, tables: Tables) -> None:
        is_job = "consumer = %(consumer)s AND job_id = %(job_id)s"
        self._keep = f"""WITH kept AS (
                UPDATE {tables.processed_jobs.fullname}
                SET state = 'waiting', processed_at = now(), result = %(checkpoint)s WHERE {is_job}
            ) UPDATE {tables.inbox.fullname} SET deliveries = %(deliveries)s, dispatches = 1, relay_error = NULL,
                available_at = now(), leased_until = clock_timestamp() + make_interval(secs => %(lease)s)
            WHERE %(is_locked)s AND {is_job} RETURNING 1"""

    def keep(self, sql: DirectSql, key: Key, checkpoint: bytes, row: RunningRow) -> bool:
        """Turn a fence that this transaction holds into a waiting one with a checkpoint, and renew the job's row.

        Return False if there was no locked row to renew.
        """
        return sql.first_row(self._keep, key._asdict() | row._asdict() | {"checkpoint": checkpoint}) is not None


def _subtract_size(room: int, value: Any) -> int:
    """Subtract a lower bound of a value's bytes as JSON from `room`, and check its keys. Stop once that is negative."""
    if isinstance(value, str):
        return room - len(value) - len('""')
    if isinstance(value, int):
        return room - max(value.bit_length() // 4, 1)
    if not isinstance(value, dict | list | tuple):
        return room - 1
    room -= len(", ") * len(value)
    if isinstance(value, dict) and room >= 0:
        if not all(isinstance(key, str) for key in value):
            raise TypeError("Dictionary keys must be strings, or they would change type when the job resumes")
        room -= sum(map(len, value))
        value = value.values()
    for item in value:
        if room < 0:
            break
        room = _subtract_size(room, item)
    return room
