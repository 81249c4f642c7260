"""Pack runs into the rows of `run_batches`, and unpack them."""

import json
import secrets
import zlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from harness.core.text import clean
from harness.features.history.values import StoredRun, build_keys

#: An index entry holds about 2,700 bytes, which leaves 600 for the service's name.
MAX_KEYS = 500
MAX_RUNS = 200
#: The longest time between the first and the last run of a batch. Readers rely on it to know where to start.
MAX_SPAN = timedelta(seconds=10)
#: Bytes that a row and its index entry take besides the runs and the keys.
_OVERHEAD = 150
_MILLISECOND = timedelta(milliseconds=1)


@dataclass(slots=True)
class PackedRuns:
    """Packed runs.

    Attributes:
        end: When the last run finished, by the worker's clock. The runs' times are relative to it.
        at: The same by the database's clock, once that is known.
        dropped: The number of earlier runs that were not recorded.
    """

    end: datetime
    count: int
    keys: list[int]
    data: bytes
    at: datetime | None = None
    dropped: int = 0
    id: int = field(default_factory=lambda: secrets.randbits(62))

    @classmethod
    def of(cls, runs: Sequence[StoredRun], end: datetime, keys: Iterable[int]) -> PackedRuns:
        """Pack runs column by column, which compresses best."""
        rows = [
            run._replace(
                finished_at=round((end - run.finished_at) / _MILLISECOND),  # type: ignore[arg-type]
                wait=None if run.wait is None else round(run.wait * 1000),
                duration=None if run.duration is None else round(run.duration * 1000),
            )
            for run in runs
        ]
        text = json.dumps(list(zip(*rows, strict=True)), separators=(",", ":"))
        return cls(end, len(runs), sorted(keys), zlib.compress(text.encode()))

    @property
    def size(self) -> int:
        """The estimated bytes on disk. The keys are in both the row and the index."""
        return round((_OVERHEAD + len(self.data) + 8 * len(self.keys)) * 1.1)


def pack(runs: Iterable[StoredRun]) -> Iterator[PackedRuns]:
    """Split runs into as few batches as the limits allow, oldest first."""
    taken: list[StoredRun] = []
    keys: set[int] = set()
    for run in sorted(runs, key=lambda run: run.finished_at):
        own = build_keys(run)
        is_full = len(taken) == MAX_RUNS or len(keys) + len(own) > MAX_KEYS
        if taken and (is_full or run.finished_at - taken[0].finished_at >= MAX_SPAN):
            yield PackedRuns.of(taken, taken[-1].finished_at, keys)
            taken = []
            keys = set()
        taken.append(run)
        keys |= own
    if taken:
        yield PackedRuns.of(taken, taken[-1].finished_at, keys)


def unpack(data: bytes, at: datetime) -> list[StoredRun]:
    """Return the runs of a batch that ended `at`. The columns that a later release has added are ignored."""
    text = zlib.decompress(data)
    columns = json.loads(text)[: len(StoredRun._fields)]
    if b"\\ud" in text:  # 0.5.0 could store a lone surrogate in an argument's name, which no page can encode
        columns = json.loads(clean(json.dumps(columns, ensure_ascii=False)))
    if not columns:
        return []
    finished_at, wait, duration = map(StoredRun._fields.index, ("finished_at", "wait", "duration"))
    columns[finished_at] = [at - before * _MILLISECOND for before in columns[finished_at]]
    for index in (wait, duration):
        columns[index] = [None if each is None else each / 1000 for each in columns[index]]
    return [StoredRun(*row) for row in zip(*columns, strict=True)]
