"""Verify the order of 20,000 jobs over 200 keys while 5% of attempts fail and processes are killed.

Exits with 0 if each job took effect once and started after all earlier jobs of its key had committed.
"""

import sys
from functools import partial

from tests.campaigns.order.run import order
from tests.campaigns.runner.command import Command


def main() -> int:
    command = Command("order", __doc__, default=["rabbitmq"])
    command.add_argument("--jobs", type=int, default=20_000, help="total jobs (default: 20000)")
    command.add_argument("--keys", type=int, default=200, help="(default: 200)")
    command.add_argument("--fails", type=float, default=0.05, help="fraction of runs that fail (default: 0.05)")
    command.add_argument("--pause", type=float, default=4.0, help="mean seconds between kills (default: 4)")
    command.add_argument("--minutes", type=float, default=20.0, help="time limit (default: 20)")
    command.add_argument("--fault", choices=("relay", "copy", "both"), default="", help="disable an ordering check")
    options = command.parse()
    if min(options.jobs, options.keys) < 1 or options.jobs % options.keys:
        command.error("--jobs must be a multiple of --keys, and both must be positive")
    load = {"jobs": options.jobs, "keys": options.keys, "fails": options.fails}
    pause = (options.pause / 4, options.pause * 7 / 4)
    return command.run(partial(order, **load, pause=pause, longest=options.minutes * 60, fault=options.fault))


if __name__ == "__main__":
    sys.exit(main())
