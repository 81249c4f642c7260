"""Checkpoints of long jobs. The latest one is stored in the fence's `result` column until the job is done."""

import json
from typing import Any, NamedTuple

from harness.core.errors import UsageError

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
    def decode(cls, stored: bytes | memoryview | None) -> "Checkpoint":
        """Read the `result` column of a fence."""
        data = bytes(stored or b"")
        return cls(*json.loads(data.removeprefix(_PREFIX))) if data.startswith(_PREFIX) else cls()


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
