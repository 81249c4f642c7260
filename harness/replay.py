"""Released import path of `harness.admin.replay`."""

from harness.admin.replay import *  # noqa: F403
