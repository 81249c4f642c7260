"""`python -m tests.campaigns.restarts`: restart PostgreSQL and the broker repeatedly under a mixed load.

Exits with 0 if every worker survived, each job has one effect or a dead letter, and each key kept its order. Otherwise
exits with 1 and keeps the logs and history.
"""

from __future__ import annotations

import argparse
import random
import shutil
import sys
import tempfile
from pathlib import Path

from tests.campaigns.restarts.run import Restart, RestartReport, restarts
from tests.rigs.servers import Servers, end_on_sigterm, rabbitmq_missing

BROKERS = ("rabbitmq", "redis", "redis that forgets")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.restarts", description=__doc__)
    parser.add_argument("--times", type=int, default=10, help="restarts on each broker (default: 10)")
    parser.add_argument("--seed", type=int, help="random seed (default: chosen and printed)")
    parser.add_argument("--broker", choices=(*BROKERS, "all"), default="all")
    args = parser.parse_args()
    end_on_sigterm()
    brokers = BROKERS if args.broker == "all" else (args.broker,)
    if "rabbitmq" in brokers and (missing := rabbitmq_missing()):
        print(f"restarts: {missing}; or --broker redis", file=sys.stderr)
        return 1
    seed = random.SystemRandom().randrange(1_000_000) if args.seed is None else args.seed
    folder = Path(tempfile.mkdtemp(prefix="restarts-"))
    servers = Servers()
    try:
        made = [_one(servers, broker, folder, args.times, seed) for broker in brokers]
    finally:
        servers.close()
    good = all(one.good for one in made)
    if good:
        shutil.rmtree(folder)
    else:
        print(f"logs and history: {folder}; again: python -m tests.campaigns.restarts --seed {seed}")
    total = {name: sum(len(getattr(one.findings, name)) for one in made) for name in FOUND}
    figures = " ".join(f"{name}={count}" for name, count in total.items())
    print(
        f"restarts: times={args.times * len(brokers)} jobs={sum(one.findings.jobs for one in made)} {figures} "
        f"dead_workers={sum(len(one.dead) for one in made)}"
    )
    return 0 if good else 1


FOUND = ("lost", "doubled", "stuck", "violations")


def _one(servers: Servers, broker: str, folder: Path, times: int, seed: int) -> RestartReport:
    rng = random.Random(f"{broker} {seed}")
    plan = [
        Restart(rng.choice(("database", "broker")), rng.random() < 0.6, round(rng.uniform(0.2, 8.0), 1))
        for _ in range(times)
    ]
    (folder / broker).mkdir()
    print(f"{broker}: --seed {seed}", flush=True)
    found = restarts(
        servers,
        broker.split()[0],
        folder / broker,
        plan,
        seed=seed,
        volatile=broker.endswith("forgets"),
        report=lambda line: print(f"{broker}: {line}", flush=True),
    )
    for name in FOUND:
        for finding in getattr(found.findings, name):
            print(f"{broker}: {name.upper()}: {finding}")
    for finding in found.traces.mismatches:
        print(f"{broker}: NO PATH OF THE MODEL: {finding}")
    if found.forgotten:
        print(f"{broker}: {found.forgotten} messages existed only in the broker or never reached it, and are gone")
    print(f"{broker}: {found.findings.line}; {found.traces.line}", flush=True)
    return found


if __name__ == "__main__":
    sys.exit(main())
