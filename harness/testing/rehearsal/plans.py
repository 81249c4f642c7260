"""The instructions that a test leaves for its worker, as files in the rehearsal's folder."""

import hashlib
import pickle
from enum import StrEnum
from pathlib import Path

from harness.testing.rehearsal.steps import PlannedFault

#: While this file exists, the pool has at least two processes.
SPARE_PROCESS = "spare-process"


class Flag(StrEnum):
    """A fact about a run that one process sets and another reads."""

    #: The fault has struck.
    fired = "fired"
    #: The lasting error is over, or the run that waits for another may continue.
    released = "released"
    #: The test has given up on the job, which must now fail for good.
    abandoned = "abandoned"


class FaultPlan:
    """The fault, if any, for the task `task` with the ID `job_id`."""

    def __init__(self, folder: Path, task: str, job_id: str) -> None:
        self._path = folder / hashlib.sha256(ascii((task, job_id)).encode()).hexdigest()[:32]

    def exists(self) -> bool:
        return self._path.exists()

    def write(self, fault: PlannedFault | None) -> None:
        self._path.write_bytes(pickle.dumps(fault))

    def read(self) -> PlannedFault | None:
        fault: PlannedFault | None = pickle.loads(self._path.read_bytes())
        return fault

    def has(self, flag: Flag) -> bool:
        return self._path.with_suffix(f".{flag}").exists()

    def set(self, flag: Flag) -> bool:
        """Set a flag. Return False if any process has done so before."""
        try:
            self._path.with_suffix(f".{flag}").touch(exist_ok=False)
        except FileExistsError:
            return False
        return True
