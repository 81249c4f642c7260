"""Count the Python and C functions that a pool process calls for its jobs, in the file named by BENCH_CALLS."""

import json
import os
import sys
from collections import Counter
from pathlib import Path
from types import FrameType
from typing import Any

#: The functions with which the pool starts a job or a bundle. The pool's own calls depend on the bundles' sizes.
ENTRY_POINTS = ("trace_job", "run_bundle")


class CallCounter:
    """A profile function. It saves its totals by function whenever an entry point returns."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._entry: FrameType | None = None
        self._calls: Counter[tuple[str, str]] = Counter()

    def __call__(self, frame: FrameType, event: str, argument: Any) -> None:
        if self._entry is None:
            if event == "call" and frame.f_code.co_name in ENTRY_POINTS:
                self._entry = frame
        elif event == "call":
            self._calls[frame.f_globals.get("__name__", ""), frame.f_code.co_qualname] += 1
        elif event == "c_call":
            self._calls[frame.f_globals.get("__name__", ""), f"{frame.f_code.co_qualname}>{argument.__name__}"] += 1
        elif event == "return" and frame is self._entry:
            self._entry, draft = None, self._path.with_suffix(".new")
            draft.write_text(json.dumps({":".join(name): count for name, count in self._calls.items()}))
            draft.replace(self._path)


def start_counting(**_: Any) -> None:
    sys.setprofile(CallCounter(Path(os.environ["BENCH_CALLS"], f"{os.environ['BENCH_NAME']}.calls")))
