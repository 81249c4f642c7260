"""Inject every fault at every fail point, on each broker.

Exits with 1 and keeps the logs if an invariant is violated.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
import threading
import time
from pathlib import Path

from tests.campaigns.crash_sweep.plan import (
    BUNDLED_PAIRS,
    IMPOSSIBLE,
    MODES,
    NON_ATOMIC_PAIRS,
    PAIRS,
    TWO_DATABASE_PAIRS,
    Pair,
)
from tests.campaigns.crash_sweep.run import Run, Sweep, applies, sweep
from tests.campaigns.runner.brokers import BROKERS
from tests.rigs.apps.adapters import ADAPTERS
from tests.rigs.servers import Servers, end_on_sigterm, rabbitmq_missing


def main() -> int:
    end_on_sigterm()
    args = _arguments()
    os.environ["TEST_ADAPTER"] = args.adapter
    brokers = tuple(BROKERS) if args.broker in ("all", "both") else (args.broker,)
    pairs = _chosen(args.only)
    if args.list:
        print(*(f"{pair}" for pair in pairs), sep="\n")
        return 0
    if "rabbitmq" in brokers and (missing := rabbitmq_missing()):
        print(f"sweep: {missing}; or --broker redis", file=sys.stderr)
        return 1
    work = [(broker, pair) for pair in pairs for broker in brokers if applies(broker, pair)]
    folder = Path(tempfile.mkdtemp(prefix="crash-sweep-"))
    servers = Servers()
    began = time.monotonic()
    try:
        made = sweep(
            servers, work, lanes=args.lanes, folder=folder, on_run=_Progress(len(work)), pgbouncer=args.pgbouncer
        )
    finally:
        servers.close()
    _report(made, pairs, brokers, folder, time.monotonic() - began)
    expected = len(work) == len(made.runs)
    if made.violated or not expected:
        return 1
    shutil.rmtree(folder)
    return 0


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.crash_sweep", description=__doc__)
    parser.add_argument("--broker", choices=(*BROKERS, "all", "both"), default="all")
    parser.add_argument(
        "--only",
        action="append",
        default=[],
        metavar="NAME",
        help="a point, fault, mode (bundle, together, batch, non_atomic, two_databases) or POINT:FAULT[:MODE]; "
        "repeatable",
    )
    parser.add_argument("--adapter", choices=ADAPTERS, default=ADAPTERS[0], help="the connection that jobs run on")
    parser.add_argument("--pgbouncer", action="store_true", help="connect the workers through PgBouncer")
    parser.add_argument("--lanes", type=int, default=3, help="parallel workers per broker (default: 3)")
    parser.add_argument("--list", action="store_true", help="list the runs and exit")
    return parser.parse_args()


def _chosen(only: list[str]) -> list[Pair]:
    names = {pair: {*pair, str(pair)} for pair in (*PAIRS, *BUNDLED_PAIRS, *NON_ATOMIC_PAIRS, *TWO_DATABASE_PAIRS)}
    unknown = [one for one in only if not any(one in known for known in names.values())]
    if unknown:
        sys.exit(f"sweep: no such point or pair: {', '.join(unknown)}; see --list")
    return [pair for pair, known in names.items() if not only or known & set(only)]


class _Progress:
    def __init__(self, total: int) -> None:
        self.total, self.done, self.lock = total, 0, threading.Lock()

    def __call__(self, run: Run) -> None:
        with self.lock:
            self.done += 1
            verdict = f"VIOLATED {run.problem.splitlines()[0]}" if run.problem else "ok"
            number = f"[{self.done:{len(str(self.total))}}/{self.total}]"
            print(
                f"{number} {run.broker:8} {run.pair!s:45} {run.seconds:5.1f} s  {verdict}",
                flush=True,
            )


def _report(made: Sweep, pairs: list[Pair], brokers: tuple[str, ...], folder: Path, seconds: float) -> None:
    for run in made.runs:
        if run.problem:
            print(f"\n{run.broker} {run.pair}: {run.problem}\n  log: {run.log}\n  again: {run.again}")
    for problem_text in made.unfinished:
        print(f"\n{problem_text}\n  logs: {folder}")
    points, faults = {pair.point for pair in pairs}, {pair.fault for pair in pairs}
    cannot = {pair: why for pair, why in IMPOSSIBLE.items() if pair.point in points and pair.fault in faults}
    if cannot:
        print(f"\n{len(cannot)} of {len(points) * len(faults)} pairs are impossible and not counted:")
        for why in dict.fromkeys(cannot.values()):
            print(f"  {', '.join(str(pair) for pair, one in cannot.items() if one == why)}: {why}")
    print(f"{', '.join(brokers)}; {made.polls} invariant checks; {seconds:.0f} s; {os.cpu_count()} processors")
    print(f"{sum(run.pair.mode in MODES for run in made.runs)} runs in a bundle or a shared transaction")
    print(f"sweep: points={len(points)} faults={len(faults)} runs={len(made.runs)} violated={made.violated}")


if __name__ == "__main__":
    sys.exit(main())
