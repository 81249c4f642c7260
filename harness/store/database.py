"""Released import path of `harness.db.database`."""

from harness.db.database import *  # noqa: F403
