"""Kill workers and servers under load, then check the ledger.

Exits with 0 if each job has one effect or one dead letter, and a history that the model allows.
"""

import sys

from tests.campaigns.runner.command import Command
from tests.campaigns.soak.run import soak


def main() -> int:
    command = Command("soak", __doc__)
    command.add_argument("--minutes", type=float, default=5.0, help="total duration over all brokers (default: 5)")
    command.add_argument("--rate", type=float, default=5.0, help="jobs per second (default: 5)")
    options = command.parse()
    seconds = options.minutes * 60 / len(command.brokers)
    return command.run(lambda run: soak(run, seconds=seconds, rate=options.rate))


if __name__ == "__main__":
    sys.exit(main())
