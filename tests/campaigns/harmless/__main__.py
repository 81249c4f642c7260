"""Run one application on plain Celery and with tracking, under faults, and list the differences."""

import re
import sys

from tests.campaigns.harmless.faults import FAULTS
from tests.campaigns.harmless.kill import KILLED_WORKER
from tests.campaigns.harmless.run import POOLS, play
from tests.campaigns.runner.command import Command, Report
from tests.campaigns.runner.revision import run_on_revision


def main() -> int:
    command = Command("harmless", __doc__, brokers=("redis", "rabbitmq"))
    command.add_argument(
        "--only", default="", help="a regular expression for a pool and a fault, such as 'solo locked'"
    )
    command.add_argument("--patience", type=float, default=60.0, help="seconds to wait for each task")
    command.add_argument("--history", choices=("ids", "true"), default="ids", help="0.5.0 knows only true")
    command.add_argument("--revision", help="test this Git revision instead of the working tree, with --history true")
    options = command.parse()
    if options.revision:
        arguments = [f"--only={options.only}", f"--patience={options.patience}", "--history=true"]
        return run_on_revision(options.revision, __package__, arguments + [f"--broker={it}" for it in command.brokers])

    def campaign(run):
        total = Report(
            {"tasks": 0},
        )
        for pool in POOLS:
            faults = [name for name in (*FAULTS, KILLED_WORKER) if re.search(options.only, f"{pool} {name}")]
            if faults := [name for name in faults if name != "killed-child" or pool == "prefork"]:
                report = play(run, pool, faults, history=options.history, patience=options.patience)
                total.counts["tasks"] += report.counts["tasks"]
                for kind, found in report.findings.items():
                    total.findings.setdefault(kind, []).extend(found)
        return total

    return command.run(campaign)


if __name__ == "__main__":
    sys.exit(main())
