"""Run every pair of job options, ways to send, events, adapters, pools and poolers on real workers, and seeded triples.

Exits with 0 if every combination keeps the documented promises.
"""

import re
import sys
from functools import partial

from tests.campaigns.pairs import plan
from tests.campaigns.pairs.run import pairs
from tests.campaigns.runner.command import Command
from tests.rigs.servers import pgbouncer_missing

PARTS = {"pairs": plan.plan_pairs, "alone": plan.plan_alone, "triples": plan.plan_triples, "slice": plan.plan_slice}


def main() -> int:
    command = Command("pairs", __doc__)
    command.add_argument("--part", choices=PARTS, action="append", help="may be repeated (default: all but slice)")
    command.add_argument("--only", default="", metavar="REGEX", help="run the cases whose line in --list matches")
    command.add_argument("--list", action="store_true", help="print the cases instead of running them")
    command.add_argument("--revision", help="test this Git revision instead of the working tree")
    command.add_argument("--parallel", type=int, default=3, help="stacks that run at once (default: 3)")
    options = command.parse()
    if options.parallel < 1:
        command.error("--parallel must be positive")
    chosen: plan.Plan = {}
    for part in options.part or ("pairs", "alone", "triples"):
        for stack, cases in PARTS[part](command.seed).items():
            if matching := [case for case in cases if re.search(options.only, f"{stack} {case}")]:
                chosen.setdefault(stack, []).extend(matching)
    if not chosen:
        command.error(f"no case matches --only {options.only!r}")
    if options.list:
        print(*(f"{stack} {case}" for stack, cases in chosen.items() for case in cases), sep="\n")
        return 0
    if any(stack.pooler == "pgbouncer" for stack in chosen) and (missing := pgbouncer_missing()):
        command.exit(1, f"pairs: {missing}; or add --only direct\n")
    return command.run(partial(pairs, plan=chosen, revision=options.revision, parallel=options.parallel))


if __name__ == "__main__":
    sys.exit(main())
