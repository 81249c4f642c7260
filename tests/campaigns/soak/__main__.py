"""`make soak`: kill workers and servers under load, then check the ledger.

Exits with 0 if each job has one effect or one dead letter, and a history that the model allows. Otherwise exits with 1
and keeps the logs and history.
"""

from __future__ import annotations

import argparse
import random
import shutil
import sys
import tempfile
import time
from pathlib import Path

from tests.campaigns.soak.run import Soak, soak
from tests.rigs.servers import Servers, end_on_sigterm, rabbitmq_missing

BROKERS = ("rabbitmq", "redis")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=5.0, help="total duration over all brokers (default: 5)")
    parser.add_argument("--seed", type=int, help="random seed (default: chosen and printed)")
    parser.add_argument("--broker", choices=(*BROKERS, "both"), default="both")
    parser.add_argument("--rate", type=float, default=5.0, help="jobs per second (default: 5)")
    args = parser.parse_args()
    end_on_sigterm()
    brokers = BROKERS if args.broker == "both" else (args.broker,)
    if "rabbitmq" in brokers and (missing := rabbitmq_missing()):
        print(f"soak: {missing}; or --broker redis", file=sys.stderr)
        return 1
    seed = random.SystemRandom().randrange(1_000_000) if args.seed is None else args.seed
    folder = Path(tempfile.mkdtemp(prefix="soak-"))
    servers = Servers()
    try:
        soaks = [_one(servers, kind, folder, args.minutes * 60 / len(brokers), seed, args.rate) for kind in brokers]
    finally:
        servers.close()
    return _report(soaks, folder, seed)


def _one(servers: Servers, kind: str, folder: Path, seconds: float, seed: int, rate: float) -> Soak:
    began = time.monotonic()
    print(f"{kind}: {seconds:.0f} s, {rate:g} jobs a second, --seed {seed}", flush=True)
    (folder / kind).mkdir()

    def report(line: str) -> None:
        print(f"{kind:8} {line}", flush=True)

    found = soak(servers, kind, folder / kind, seconds=seconds, seed=seed, rate=rate, report=report)
    findings = found.findings
    print(f"{kind}: {found.operations} send results; {dict(findings.ends)}; {found.chaos}")
    print(f"{kind}: dead letters of jobs that could have succeeded: {dict(findings.given_up) or 'none'}")
    for name in ("lost", "doubled", "stuck", "violations"):
        for finding in getattr(findings, name):
            print(f"{kind}: {name.upper()}: {finding}")
    for finding in found.traces.mismatches:
        print(f"{kind}: NO PATH OF THE MODEL: {finding}")
    print(f"{kind}: {found.traces.line}")
    print(f"{kind}: {findings.line} ({time.monotonic() - began:.0f} s)", flush=True)
    return found


def _report(soaks: list[Soak], folder: Path, seed: int) -> int:
    good = all(one.findings.good and not one.traces.mismatches for one in soaks)
    if good:
        shutil.rmtree(folder)
    else:
        print(f"\nlogs and history: {folder}\nagain: python -m tests.campaigns.soak --seed {seed}")
    counts = {name: sum(len(getattr(one.findings, name)) for one in soaks) for name in ("lost", "doubled", "stuck")}
    runs, violations = sum(one.ordered_runs for one in soaks), sum(len(one.findings.violations) for one in soaks)
    print(f"order: runs={runs} violations={violations}")
    figures = " ".join(f"{name}={count}" for name, count in counts.items())
    print(f"soak: jobs={sum(one.findings.jobs for one in soaks)} {figures}")
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
