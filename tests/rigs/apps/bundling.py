"""Worker module (`-I`) that makes bundles form on an overloaded machine, where no job looks short.

Use it with `tests.rigs.held.held`. It only widens the time thresholds.
"""

import time
from pathlib import Path

from harness.features.bundles import bundler as bundles
from harness.features.bundles import child as child_bundles
from tests.rigs.apps.standard import app

bundles.BUDGET = bundles.SHARED_BUDGET = 60.0
bundles.SLOW = bundles.START_WINDOW = child_bundles.START_WINDOW = app.conf.get("test_start_window", 5.0)


@app.task(name="hold")
def hold(path):
    """Occupy this process until the file it creates is removed."""
    if not Path(f"{path}.ran").exists():  # the broker may deliver it again
        Path(f"{path}.ran").touch()
        Path(path).touch()
    deadline = time.monotonic() + 60
    while Path(path).exists() and time.monotonic() < deadline:
        time.sleep(0.02)
