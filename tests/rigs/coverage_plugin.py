"""Save coverage data twice a second in every process, because the tests end most workers with SIGKILL."""

import os
import threading
import time
from typing import Any

from coverage import Coverage

_saving = threading.Lock()
# A child must not inherit SQLite in the middle of a write.
os.register_at_fork(before=_saving.acquire, after_in_parent=_saving.release, after_in_child=_saving.release)


def coverage_init(registry: Any, options: Any) -> None:
    """Start saving. Coverage calls this in each new and each forked process."""
    threading.Thread(target=_save_repeatedly, name="coverage", daemon=True).start()


def _save_repeatedly() -> None:
    while True:
        time.sleep(0.5)
        with _saving:
            if current := Coverage.current():
                current.save()
