"""Play incidents on real workers, and compare every notification, from the first to the last, with the right ones.

Each incident runs for tracked tasks and for jobs, on Redis and harness://, with one worker and with three. A case is
named like backlog-jobs-redis-3, and mostly waits. INCIDENTS_SCALE divides all times, by 5 unless it is set.
"""

import argparse
import multiprocessing
import re
import shutil
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import product
from pathlib import Path

from tests.campaigns.incidents.incidents import INCIDENTS
from tests.campaigns.incidents.service import Setup, Site
from tests.rigs.servers import Servers, end_on_sigterm

SETUPS = [Setup(*each) for each in product(("tracked", "jobs"), ("redis", "harness"), (1, 3))]


def play(servers: Servers, name: str, setup: Setup, folder: Path) -> str | None:
    """Return what was wrong, if anything."""
    with Site(servers, setup, folder) as site:
        try:
            right = INCIDENTS[name](site)
            site.drain()
        except AssertionError as error:
            return f"{error}; notified: {site.notifications()}"
        return None if site.notifications() in right else f"notified {site.notifications()}, expected {right[0]}"


def run_case(root: Path, case: tuple[str, Setup]) -> bool:
    folder = root / "{}-{}".format(*case)
    folder.mkdir()
    servers = Servers()
    try:
        wrong = play(servers, *case, folder)
    finally:
        servers.close()
    print(f"{folder.name}: {wrong or 'ok'}", flush=True)
    return wrong is None


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.incidents", description=__doc__)
    parser.add_argument("--only", default="", help="a regular expression that selects cases")
    parser.add_argument("--parallel", type=int, default=4, help="cases at a time (default: 4)")
    args = parser.parse_args()
    end_on_sigterm()
    cases = [
        (name, setup)
        for name, setup in product(INCIDENTS, SETUPS)
        if re.search(args.only, f"{name}-{setup}") and (name, setup.broker) != ("broker_outage", "harness")
    ]
    root = Path(tempfile.mkdtemp(prefix="incidents-"))

    with ProcessPoolExecutor(args.parallel, multiprocessing.get_context("fork")) as pool:
        passed = sum(pool.map(partial(run_case, root), cases))
    print(f"incidents: {passed} of {len(cases)} cases notified exactly what they should")
    if passed < len(cases) or not cases:
        print(f"logs: {root}")
        return 1
    shutil.rmtree(root)
    return 0


if __name__ == "__main__":
    sys.exit(main())
