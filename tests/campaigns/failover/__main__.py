"""Run jobs through PostgreSQL and broker failures, and account for each one."""

import argparse
import os
import shutil
import sys
import tempfile
import traceback
from collections.abc import Callable
from pathlib import Path

from tests.campaigns.failover import brokers, postgresql
from tests.campaigns.failover.rig import COUNTS, RESUME_WITHIN, Result, Rig
from tests.campaigns.failover.servers import RABBITMQ4
from tests.rigs.servers import end_on_sigterm

Scenario = Callable[[Rig], None]
ALL: tuple[Scenario, ...] = (*postgresql.SCENARIOS, *brokers.SCENARIOS, postgresql.asynchronous_failover)
SCENARIOS = {scenario.__name__.replace("_", "-"): scenario for scenario in ALL}


def parse_arguments() -> tuple[list[str], int]:
    listing = "\n".join(f"{name:28}{scenario.__doc__}" for name, scenario in SCENARIOS.items())
    parser = argparse.ArgumentParser(description=__doc__, epilog=listing, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("scenarios", nargs="*", help="names or prefixes (default: all)")
    parser.add_argument("--jobs", type=int, default=1000, help="jobs per scenario, at least 20")
    options = parser.parse_args()
    if unknown := [prefix for prefix in options.scenarios if not any(name.startswith(prefix) for name in SCENARIOS)]:
        parser.error(f"unknown scenario: {unknown[0]}")
    if options.jobs < 20:
        parser.error("--jobs must be at least 20")
    return [name for name in SCENARIOS if name.startswith(tuple(options.scenarios) or "")], options.jobs


def run(name: str, jobs: int, results: list[Result]) -> bool:
    """Run one scenario and return whether it passed. The logs of a failed one are kept."""
    scenario = SCENARIOS[name]
    if scenario in brokers.ON_RABBITMQ and not os.environ.get(RABBITMQ4):
        print(f"{name}: NOT RUN: set {RABBITMQ4} to a conda environment with conda-forge's rabbitmq-server 4")
        return False
    folder = Path(tempfile.mkdtemp(prefix=f"failover-{name}-"))
    try:
        with Rig(folder, jobs) as rig:
            scenario(rig)
            result = rig.finish()
    except Exception:
        print(f"{traceback.format_exc()}{name}: FAILED, see {folder}", flush=True)
        return False
    if scenario is postgresql.asynchronous_failover:
        passed = not result.doubled
        line = f"{result} (not in the total: this loses commits)".replace("wrongly_dead", "dead_letters")
    else:
        passed, line = result.is_clean and result.resume_s <= RESUME_WITHIN, str(result)
        results.append(result)
    print(f"{name}: {line}" + ("" if passed else f" FAILED, see {folder}"), flush=True)
    if passed:
        shutil.rmtree(folder)
    return passed


def main() -> int:
    names, jobs = parse_arguments()
    end_on_sigterm()
    results: list[Result] = []
    failed = [name for name in names if not run(name, jobs, results)]
    sums = {count: sum(getattr(result, count) for result in results) for count in ("runs", *COUNTS)}
    total = Result(**sums, resume_s=max((result.resume_s for result in results), default=0.0))
    print(f"failover: {total}" + (f" failed={','.join(failed)}" if failed else ""))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
