"""Released import path of `harness.admin.steer`."""

from harness.admin.steer import *  # noqa: F403
