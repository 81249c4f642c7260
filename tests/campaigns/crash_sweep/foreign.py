"""A source for the sweep's workers: `-I tests.campaigns.crash_sweep.foreign`."""

import os

from tests.campaigns.soak.foreign import QUEUE
from tests.rigs.apps.standard import credit, harness

harness.source("foreign", job=credit, queue=QUEUE, url=os.environ.get("SOURCE_URL") or None)
