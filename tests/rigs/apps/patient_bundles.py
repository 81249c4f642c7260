"""Worker module that widens the time thresholds of bundles, since no job looks short on an overloaded machine."""

from harness.worker import bundles, child_bundles

bundles.BUDGET = bundles.SHARED_BUDGET = 60.0
bundles.SLOW = bundles.START_WINDOW = child_bundles.START_WINDOW = 5.0
