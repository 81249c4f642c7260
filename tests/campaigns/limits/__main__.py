"""`make limits`: run unique jobs and limits on three workers, under kills and a restart of PostgreSQL.

Exits with 0 if every target is met. Otherwise exits with 1 and keeps the workers' logs.
"""

import argparse
import random
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from tests.campaigns.limits import measures
from tests.campaigns.limits.cluster import Cluster
from tests.campaigns.limits.measures import Measure
from tests.campaigns.limits.plan import SHORT, SLOTS, Plan
from tests.rigs.servers import Databases, Servers, end_on_sigterm, rabbitmq_missing

PARTS = ("merging", "use", "backlog", "kill", "faults", "throughput")
#: Throughput is measured as in `make bench`.
BENCHMARK = {"workers": 1, "concurrency": 2}


def measure(servers: Servers, broker: str, folder: Path, options: argparse.Namespace) -> Iterator[Measure]:
    plan = SHORT if options.short else Plan()
    url = servers.redis_url() if broker == "redis" else servers.rabbitmq_url()

    def restart() -> None:
        postgres.kill()
        postgres.start()

    parts = {
        "merging": lambda cluster: (measures.runs_after_sends(cluster, f"index{kind}") for kind in measures.KINDS),
        "use": lambda cluster: measures.use_under_backlog(cluster, plan),
        "backlog": lambda cluster: measures.start_behind_backlog(cluster, plan),
        "kill": lambda cluster: (measures.freed_after_kill(cluster, *job) for job in (("index", 1), ("build", SLOTS))),
        "faults": lambda cluster: measures.under_faults(cluster, plan, options.seed, restart),
        "throughput": lambda cluster: measures.throughput(cluster, plan),
    }
    for part in options.only or PARTS:
        began, size = time.monotonic(), BENCHMARK if part == "throughput" else {}
        (logs := folder / part).mkdir()
        postgres = servers.own_postgres(fsync="on")
        database = Databases(postgres.url).make()
        with closing(Cluster(database, url, logs, worker_prefetch_multiplier=4, **size)) as cluster:
            cluster.start()
            yield from parts[part](cluster)
        servers.discard(postgres)
        print(f"  ({part}: {time.monotonic() - began:.0f} s)", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.limits", description=__doc__)
    parser.add_argument("--broker", choices=("redis", "rabbitmq"), action="append", help="(default: both)")
    parser.add_argument("--only", choices=PARTS, action="append", help="(default: all)")
    parser.add_argument("--short", action="store_true", help="use small sizes")
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000), help="(default: chosen and printed)")
    options = parser.parse_args()
    end_on_sigterm()
    brokers = options.broker or ["redis", "rabbitmq"]
    if "rabbitmq" in brokers and (missing := rabbitmq_missing()):
        print(f"limits: {missing}; or --broker redis", file=sys.stderr)
        return 1
    folder, servers, missed = Path(tempfile.mkdtemp(prefix="limits-")), Servers(), 0
    try:
        for broker in brokers:
            print(f"{broker}, --seed {options.seed}", flush=True)
            (folder / broker).mkdir()
            for found in measure(servers, broker, folder / broker, options):
                print(f"  {found.name:<78}{found.value:>9.4g}{'' if found.is_met else '  MISSED'}", flush=True)
                missed += not found.is_met
    finally:
        servers.close()
    print(f"limits: {missed} targets missed; logs: {folder}" if missed else "limits: all targets met")
    if not missed:
        shutil.rmtree(folder)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
