"""Files through which handlers report their runs and are told what to do, without using a database connection."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path
from typing import Any

VARIABLE = "PAIRS_FOLDER"


def get_folder() -> Path:
    return Path(os.environ[VARIABLE])


def is_set(flag: str) -> bool:
    return (get_folder() / "flags" / flag).exists()


def set_flag(flag: str) -> bool:
    """Set a flag, and return whether this call was the first to do so."""
    try:
        (get_folder() / "flags" / flag).touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def record(run: str, moment: str, **details: Any) -> None:
    """Append a run's `start` or `end`. A single write keeps the lines of concurrent processes apart."""
    with (get_folder() / "runs.jsonl").open("ab", buffering=0) as file:
        file.write(json.dumps({"run": run, moment: time.time(), **details}).encode() + b"\n")


class Reader:
    """Follows the journal, and joins the two lines of each run."""

    def __init__(self) -> None:
        self.runs: dict[str, dict[str, Any]] = {}
        self.offset = 0

    def read(self) -> None:
        with (get_folder() / "runs.jsonl").open("rb") as file:
            file.seek(self.offset)
            complete = file.read().rpartition(b"\n")[0]
        for line in complete.splitlines():
            self.offset += len(line) + 1
            entry = json.loads(line)
            self.runs.setdefault(entry.pop("run"), {}).update(entry)
