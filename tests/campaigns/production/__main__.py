"""`make soak SHAPE=production`: run a production mix of jobs, account for each, and plot the run over time.

Exits with 0 if no job breaks a promise and no measure gets worse. A run of under ten minutes is too short for a trend.
"""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from tests.campaigns.production.load import Shape
from tests.campaigns.production.run import soak
from tests.campaigns.production.trends import TITLES, Sample, compare, plot, worsened
from tests.rigs.servers import Servers, end_on_sigterm, rabbitmq_missing

#: The fewest seconds over which trends are judged. Tables need several rounds of vacuum to reach their size.
SHORTEST_TREND = 600


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.production", description=__doc__)
    parser.add_argument("--jobs", type=int, default=Shape.jobs, help="jobs to run (default: %(default)s)")
    parser.add_argument("--tenants", type=int, default=Shape.tenants, help="their tenants (default: %(default)s)")
    parser.add_argument("--seed", type=int, help="random seed (default: chosen and printed)")
    parser.add_argument("--broker", choices=("redis", "rabbitmq"), default="redis")
    args = parser.parse_args()
    if args.jobs < 1000 or args.tenants < 1:
        parser.error("a run needs at least 1000 jobs and one tenant")
    if args.broker == "rabbitmq" and (missing := rabbitmq_missing()):
        parser.error(f"{missing}; or --broker redis")
    end_on_sigterm()
    seed = random.SystemRandom().randrange(1_000_000) if args.seed is None else args.seed
    folder = Path(tempfile.mkdtemp(prefix="soak-"))
    print(f"{args.broker}: {args.jobs} jobs of {args.tenants} tenants, --seed {seed}, logs in {folder}", flush=True)
    with closing(Servers()) as servers:
        shape = Shape(args.jobs, args.tenants, window=min(Shape.window, args.jobs // 20))
        result = soak(servers, args.broker, folder, shape, seed, _report)
    (folder / "plots.svg").write_text(plot(result.samples, result.kills))
    print(f"plots: {folder / 'plots.svg'}")
    broken = {name: jobs for name, jobs in result.findings.items() if jobs}
    for name, jobs in broken.items():
        print(f"{name.upper()}: {jobs[:20]}")
    worse: list[str] = []
    if not broken and result.samples[-1].seconds >= SHORTEST_TREND:
        for name, (early, late) in compare(result.samples).items():
            print(f"{TITLES[name]}: {early:.1f} early, {late:.1f} late")
        worse = worsened(result.samples)
        print("trends:", "; ".join(f"WORSE: {line}" for line in worse) or "none worse")
    else:
        print("trends: not judged")
    counts = " ".join(f"{name}={len(jobs)}" for name, jobs in result.findings.items())
    print(f"soak: jobs={args.jobs} kills={len(result.kills)} pruned={result.pruned} {counts}")
    return 1 if broken or worse else 0


def _report(sample: Sample) -> None:
    print(
        f"{sample.seconds:6.0f} s {sample.done:6.1%} {sample.throughput:5.0f} jobs/s, "
        f"oldest {sample.oldest_due:5.1f} s, memory {sample.memory:4.0f} MiB, "
        f"tables {sample.tables:5.0f} MiB{', snapshot' * sample.snapshot}",
        flush=True,
    )


if __name__ == "__main__":
    sys.exit(main())
