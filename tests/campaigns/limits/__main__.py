"""Run unique jobs and limits on three workers, under kills and a restart of PostgreSQL.

Exits with 0 if every target is met.
"""

import sys
import time
from collections.abc import Sequence
from contextlib import closing

from tests.campaigns.limits import measures
from tests.campaigns.limits.cluster import Cluster
from tests.campaigns.limits.plan import SHORT, SLOTS, Plan
from tests.campaigns.runner.command import Command, Report, Run
from tests.campaigns.runner.rig import Rig

PARTS = ("merging", "use", "backlog", "kill", "faults")


def measure(run: Run, plan: Plan, chosen: Sequence[str]) -> Report:
    """Run each part on servers and workers of its own."""
    parts = {
        "merging": lambda cluster: (measures.runs_after_sends(cluster, f"index{kind}") for kind in measures.KINDS),
        "use": lambda cluster: measures.use_under_backlog(cluster, plan),
        "backlog": lambda cluster: measures.start_behind_backlog(cluster, plan),
        "kill": lambda cluster: (measures.freed_after_kill(cluster, *job) for job in (("index", 1), ("build", SLOTS))),
        "faults": lambda cluster: measures.under_faults(cluster, plan, run.seed, rig.restart_database),
    }
    results = []
    for part in chosen:
        began = time.monotonic()
        (logs := run.folder / part).mkdir()
        with (
            Rig(run, private_broker=False, fsync="on") as rig,
            closing(Cluster(rig.database, rig.broker.url, logs, worker_prefetch_multiplier=4)) as cluster,
        ):
            cluster.start()
            for found in parts[part](cluster):
                run.log(f"{found.name:<78}{found.value:>9.4g}{'' if found.is_met else '  MISSED'}")
                results.append(found)
        run.log(f"({part}: {time.monotonic() - began:.0f} s)")
    return Report({"measures": len(results)}, {"missed": [found.name for found in results if not found.is_met]})


def main() -> int:
    command = Command("limits", __doc__)
    command.add_argument("--only", choices=PARTS, action="append", help="(default: all)")
    command.add_argument("--short", action="store_true", help="use small sizes")
    options = command.parse()
    return command.run(lambda run: measure(run, SHORT if options.short else Plan(), options.only or PARTS))


if __name__ == "__main__":
    sys.exit(main())
