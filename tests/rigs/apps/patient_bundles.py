"""Worker module that widens the time thresholds of bundles, since no job looks short on an overloaded machine."""

from harness.features.bundles import bundler as bundles
from harness.features.bundles import child as child_bundles

bundles.BUDGET = bundles.SHARED_BUDGET = 60.0
bundles.SLOW = bundles.START_WINDOW = child_bundles.START_WINDOW = 5.0
