"""Silence one connection or all of them at each transaction's COMMIT, for less and more than the lease."""

import sys

from tests.campaigns.runner.command import Command, Report, Run
from tests.campaigns.silence.run import list_cases, run_cases
from tests.compat.migration.releases import released


def main() -> int:
    command = Command("silence", __doc__, default=("postgresql", "redis"))
    command.add_argument("--only", default="", help="a regular expression, such as 'hung-proxy .* acknowledge'")
    command.add_argument("--cases", type=int, help="run only this many cases on each broker")
    command.add_argument("--revision", help="run the workers of this commit")
    options = command.parse()

    def campaign(run: Run) -> Report:
        tree = released(options.revision, run.folder).tree if options.revision else None
        return run_cases(run, list_cases(run, tree, options.only)[: options.cases], tree)

    return command.run(campaign)


if __name__ == "__main__":
    sys.exit(main())
