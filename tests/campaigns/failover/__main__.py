"""Run jobs through PostgreSQL and broker failures, and account for each one.

The scenarios of a broker start that broker. The others use --broker.
"""

import sys
import traceback
from collections.abc import Callable
from dataclasses import replace

from tests.campaigns.failover import brokers, postgresql
from tests.campaigns.failover.rig import COUNTS, RESUME_WITHIN, FailoverRig, Result
from tests.campaigns.runner.command import Command, Report, Run
from tests.rigs.rabbitmq4 import rabbitmq4_missing

Scenario = Callable[[FailoverRig], None]
ALL: tuple[Scenario, ...] = (*postgresql.SCENARIOS, *brokers.SCENARIOS, postgresql.asynchronous_failover)
SCENARIOS = {scenario.__name__.replace("_", "-"): scenario for scenario in ALL}


def run_scenario(run: Run, name: str, jobs: int, results: list[Result]) -> bool:
    """Run one scenario and return whether it passed."""
    scenario = SCENARIOS[name]
    if scenario in brokers.ON_RABBITMQ and (missing := rabbitmq4_missing()):
        run.log(f"{name}: NOT RUN: {missing}")
        return False
    (folder := run.folder / name).mkdir()
    try:
        with FailoverRig(replace(run, folder=folder), jobs) as rig:
            scenario(rig)
            result = rig.finish()
    except Exception:
        run.log(f"{name}: FAILED\n{traceback.format_exc()}")
        return False
    if scenario is postgresql.asynchronous_failover:
        passed = not (result.doubled or (run.broker == "postgresql" and result.stalled))  # its rows come back
        line = f"{result} (not in the total: this loses commits)".replace("wrongly_dead", "dead_letters")
    else:
        passed, line = result.is_clean and result.resume_s <= RESUME_WITHIN, str(result)
        results.append(result)
    run.log(f"{name}: {line}{'' if passed else ' FAILED'}")
    return passed


def failover(run: Run, names: list[str], jobs: int) -> Report:
    results: list[Result] = []
    failed = [name for name in names if not run_scenario(run, name, jobs, results)]
    sums = {count: sum(getattr(result, count) for result in results) for count in ("runs", *COUNTS)}
    return Report(sums | {"resume_s": max((result.resume_s for result in results), default=0.0)}, {"failed": failed})


def main() -> int:
    listing = "\n".join(f"{name:28}{scenario.__doc__}" for name, scenario in SCENARIOS.items())
    command = Command("failover", __doc__, default=["redis"], epilog=listing)
    command.add_argument("scenarios", nargs="*", help="names or prefixes (default: all)")
    command.add_argument("--jobs", type=int, default=1000, help="jobs per scenario, at least 20")
    options = command.parse()
    if unknown := [prefix for prefix in options.scenarios if not any(name.startswith(prefix) for name in SCENARIOS)]:
        command.error(f"unknown scenario: {unknown[0]}")
    if options.jobs < 20:
        command.error("--jobs must be at least 20")
    names = [name for name in SCENARIOS if name.startswith(tuple(options.scenarios) or "")]
    return command.run(lambda run: failover(run, names, options.jobs))


if __name__ == "__main__":
    sys.exit(main())
