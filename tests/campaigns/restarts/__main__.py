"""Restart PostgreSQL and the broker repeatedly under a mixed load.

Exits with 0 if every worker survived, each job has one effect or a dead letter, and each key kept its order.
"""

import random
import sys

from tests.campaigns.restarts.run import Restart, restarts
from tests.campaigns.runner.brokers import BROKERS, VOLATILE
from tests.campaigns.runner.command import Command, Run


def draw_plan(run: Run, times: int) -> list[Restart]:
    rng = random.Random(f"{run.broker} {run.seed}")
    return [
        Restart(rng.choice(("database", "broker")), rng.random() < 0.6, round(rng.uniform(0.2, 8.0), 1))
        for _ in range(times)
    ]


def main() -> int:
    command = Command("restarts", __doc__, brokers=BROKERS | VOLATILE)
    command.add_argument("--times", type=int, default=10, help="restarts on each broker (default: 10)")
    options = command.parse()
    return command.run(lambda run: restarts(run, draw_plan(run, options.times)))


if __name__ == "__main__":
    sys.exit(main())
