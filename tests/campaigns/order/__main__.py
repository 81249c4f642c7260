"""`make order`: verify the order of 20,000 jobs over 200 keys while 5% of attempts fail and processes are killed.

Exits with 0 if each job took effect once and started after all earlier jobs of its key had committed. Otherwise exits
with 1 and keeps the workers' logs.
"""

from __future__ import annotations

import argparse
import random
import shutil
import sys
import tempfile
import time
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from tests.campaigns.order.run import Findings, order
from tests.rigs.servers import Servers, end_on_sigterm, rabbitmq_missing


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.order", description=__doc__)
    parser.add_argument("--broker", choices=("rabbitmq", "redis"), default="rabbitmq")
    parser.add_argument("--jobs", type=int, default=20_000, help="total jobs (default: 20000)")
    parser.add_argument("--keys", type=int, default=200, help="(default: 200)")
    parser.add_argument("--fails", type=float, default=0.05, help="fraction of runs that fail (default: 0.05)")
    parser.add_argument("--seed", type=int, help="random seed (default: chosen and printed)")
    parser.add_argument("--pause", type=float, default=4.0, help="mean seconds between kills (default: 4)")
    parser.add_argument("--minutes", type=float, default=20.0, help="time limit (default: 20)")
    parser.add_argument("--fault", choices=("relay", "copy", "both"), default="", help="disable an ordering check")
    args = parser.parse_args()
    end_on_sigterm()
    if args.jobs % args.keys or args.jobs < 1:
        parser.error("--jobs must be a multiple of --keys")
    if args.broker == "rabbitmq" and (missing := rabbitmq_missing()):
        print(f"order: {missing}; or --broker redis", file=sys.stderr)
        return 1
    seed = random.SystemRandom().randrange(1_000_000) if args.seed is None else args.seed
    print(f"{args.broker}: {args.jobs} jobs over {args.keys} keys, --seed {seed}", flush=True)
    folder = Path(tempfile.mkdtemp(prefix="order-"))
    servers = Servers()
    try:
        findings = _run_with_progress(servers, args, folder, seed)
    finally:
        servers.close()
    print(f"{findings.runs} runs in {findings.seconds:.0f} s; killed: {dict(findings.chaos)}")
    for name in ("violations", "lost", "doubled"):
        for finding in getattr(findings, name)[:20]:
            print(f"{name.upper()}: {finding}")
    if findings.good:
        shutil.rmtree(folder)
    else:
        print(f"logs: {folder}")
    print(findings.line)
    return 0 if findings.good else 1


def _run_with_progress(servers: Servers, args: argparse.Namespace, folder: Path, seed: int) -> Findings:
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True)) as progress:
        bars = [progress.add_task(name, total=args.jobs) for name in ("enqueued", "done")]

        reported_at = [0.0]

        def on_progress(sent: int, done: int) -> None:
            if not sys.stderr.isatty() and time.monotonic() - reported_at[0] > 10:
                reported_at[0] = time.monotonic()
                print(f"enqueued {sent}, done {done}", file=sys.stderr, flush=True)
            for bar, count in zip(bars, (sent, done), strict=True):
                progress.update(bar, completed=count)

        return order(
            servers,
            args.broker,
            folder,
            jobs=args.jobs,
            keys=args.keys,
            fails=args.fails,
            seed=seed,
            pause=(args.pause / 4, args.pause * 7 / 4),
            longest=args.minutes * 60,
            fault=args.fault,
            on_progress=on_progress,
        )


if __name__ == "__main__":
    sys.exit(main())
