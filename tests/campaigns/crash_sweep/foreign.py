"""A source for the sweep's workers: `-I tests.campaigns.crash_sweep.foreign`."""

from tests.campaigns.soak.foreign import QUEUE
from tests.rigs.apps.standard import credit, harness

harness.source("foreign", job=credit, queue=QUEUE)
