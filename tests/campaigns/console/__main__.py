"""Test every permission, fuzz the API, load a million dead letters and jobs, and test the pages.

Each part has a time limit. Exits with 0 if nothing failed, every page is within its budget of statements, rows and
buffers, and none costs much more than at a tenth of the size. `make bench NAME=console` measures their times.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

from harness.dev.process import ProcessTree
from harness.ops.access import scope
from tests.campaigns.console import costs
from tests.campaigns.console.budgets import SIZE
from tests.campaigns.console.load import Load, fill, list_paths, report
from tests.features.history.sample import checkout, record
from tests.ops.console.conftest import Console
from tests.ops.console.fuzz import fuzz
from tests.ops.console.isolation import MEMBERSHIPS, check_isolation
from tests.ops.console.matrix import matrix, people
from tests.rigs.dead_letters import Place
from tests.rigs.servers import Servers, end_on_sigterm
from tests.rigs.workers import ROOT

#: Seconds that each part may take.
TIMEOUTS = {"rights": 900, "isolation": 900, "fuzz": 900, "load": 2400, "pages": 900}
#: The fields that each part contributes to the summary line.
RESULT_NAMES = {
    "pages": ("journeys", "axe"),
    "fuzz": ("schemathesis",),
    "rights": ("authz",),
    "isolation": ("isolation",),
    "load": ("costs",),
}
#: Seconds that one statement may take.
STATEMENT = 300
JOURNEYS = (
    "tests/ops/console/pages",
    *(f"tests/ops/cli/test_{name}.py" for name in ("input", "reading")),
    *(f"tests/ops/cli/jobs/test_{name}.py" for name in ("job", "status")),
    "tests/ops/cli/data/test_erase.py",
    *(f"tests/ops/console/test_{name}.py" for name in ("advice", "incident", "running")),
    *(f"tests/ops/console/views/test_{name}.py" for name in ("jobs_page", "runs", "trends")),
    *(f"tests/ops/console/test_{name}.py" for name in ("access", "edit", "search", "secrets", "steering")),
    "tests/ops/console/views/test_safety.py",
    "tests/ops/console/views/test_unfinished.py",
    *(f"tests/ops/jobs/test_{name}.py" for name in ("terminate", "stacks")),
    *(f"tests/features/tracking/test_{name}.py" for name in ("bulk_replay", "pauses")),
    "tests/contrib/test_django.py::test_pytest_django[bound]",  # the Django admin
    # Checks that a webhook's token headers are not retained.
    "tests/features/sources/test_webhooks.py::test_setup_request_is_answered_and_unreadable_body_is_stored",
)


class PartTimeout(Exception):
    """A part exceeded its time limit."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.console", description=__doc__)
    parser.add_argument("--letters", type=int, default=SIZE, help="dead letters under load (default: %(default)s)")
    parser.add_argument("--waiting", type=int, default=SIZE, help="waiting jobs under load (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=30, help="duration of the load (default: 30)")
    parser.add_argument("--replays", type=int, default=100_000, help="size of the bulk replay (default: 100000)")
    parser.add_argument("--examples", type=int, default=100, help="generated requests per route (default: 100)")
    parser.add_argument("--rounds", type=int, default=15, help="passes over every route and form (default: 15)")
    parser.add_argument("--only", choices=tuple(TIMEOUTS), help="run only this part")
    options = parser.parse_args()
    end_on_sigterm()
    servers, good = Servers(), True
    results: dict[str, str] = {}
    parts: dict[str, Callable[[], tuple[dict[str, str], bool]]] = {
        "pages": _pages,
        "fuzz": lambda: _in_database(servers, lambda start, place: _fuzz(start, place, options.examples)),
        "rights": lambda: _in_database(servers, _rights),
        "isolation": lambda: _isolation(servers, options.rounds),
        "load": lambda: _in_database(servers, lambda start, place: _load(servers, place, options)),
    }
    try:
        for name, run in parts.items():
            if options.only in (None, name):
                report(f"{name}: time limit {TIMEOUTS[name] / 60:g} minutes")
                try:
                    with _bounded(name):
                        found, is_good = run()
                except Exception:
                    traceback.print_exc()
                    found, is_good = dict.fromkeys(RESULT_NAMES[name], "failed"), False
                results, good = results | found, good and is_good
    finally:
        servers.close()
    print("console: " + " ".join(f"{name}={value}" for name, value in results.items()))
    return 0 if good else 1


@contextmanager
def _bounded(name: str) -> Iterator[None]:
    """Raise PartTimeout in the block at its time limit, and every minute after that."""

    def stop(*_: object) -> None:
        raise PartTimeout(f"{name}: not within {TIMEOUTS[name]} s")

    signal.signal(signal.SIGALRM, stop)
    signal.setitimer(signal.ITIMER_REAL, TIMEOUTS[name], 60)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def _in_database(servers: Servers, run: Callable[[Callable[..., Console], Place], Any]) -> Any:
    """Run a part in a database of its own."""
    url = servers.databases().make()
    place, made = Place(url), []
    # A signal cannot interrupt a running statement, so the server needs its own timeout.
    place.run(f"ALTER DATABASE {url.rpartition('/')[2]} SET statement_timeout = '{STATEMENT}s'")
    place.database.dispose()

    def start(**settings: Any) -> Console:
        made.append(Console(place, **settings))
        return made[-1]

    try:
        return run(start, place)
    finally:
        for each in made:
            each.close()
        place.database.dispose()
        servers.databases().drop(url)


def _rights(start: Callable[..., Console], place: Place) -> tuple[dict[str, str], bool]:
    scope.NOT_FOUND_AFTER = 0.0
    made, everybody = matrix(start, place), people()
    for number, who in enumerate(everybody, 1):
        made.check(who)
        if number % 20 == 0 or number == len(everybody):
            report(f"{number} of {len(everybody)} identities, {made.asked} requests, {len(made.wrong)} wrong answers")
    for wrong in made.wrong[:20]:
        print(f"WRONG: {wrong}")
    return {"authz": f"{made.asked - len(made.wrong)}/{made.asked}"}, not made.wrong


def _isolation(servers: Servers, rounds: int) -> tuple[dict[str, str], bool]:
    """Raises AssertionError at the first request that crosses tenants."""
    sent = sum(_in_database(servers, partial(check_isolation, groups=groups, rounds=rounds)) for groups in MEMBERSHIPS)
    return {"isolation": f"{sent}_requests"}, True


def _fuzz(start: Callable[..., Console], place: Place, examples: int) -> tuple[dict[str, str], bool]:
    for number in range(20):
        place.dead(f"j{number}", tenant="A")
    record(place.database, checkout())
    sent, faults = fuzz(start(history=True), examples, report)
    report(f"{sent} generated requests")
    for fault in faults:
        print(f"FAULT: {fault}")
    return {"schemathesis": str(len(faults))}, not faults


def _load(servers: Servers, place: Place, options: argparse.Namespace) -> tuple[dict[str, str], bool]:
    def measure(place: Place, letters: int, waiting: int) -> dict[str, costs.PageCost]:
        fill(place, letters, waiting)
        return costs.measure(place, list_paths(place), servers.redis_url())

    large = measure(place, options.letters, options.waiting)
    faults = [*costs.find_excess(large, place.one("SELECT count(*) FROM core.run_batches"))]
    if min(options.letters, options.waiting) >= SIZE:  # below that, some pages and capped counts are not yet full
        small = _in_database(servers, lambda _, tenth: measure(tenth, options.letters // 10, options.waiting // 10))
        faults += costs.find_growth(small, large)
    report("statements, rows and buffers with an empty cache, and with a full one:")
    for page, (cold, warm) in large.items():
        report(f"{cold[:3]!s:>22} {warm[:3]!s:>20}  {page}")
    for fault in faults:
        print(f"FAULT: {fault}")
    with tempfile.TemporaryDirectory() as folder:
        load = Load(place, Path(folder), servers.redis_url())
        load.pages(options.seconds)
        is_replayed = True
        try:
            if options.replays:
                load.replay(min(options.replays, options.letters), seconds=600)
        except Exception:
            traceback.print_exc()
            is_replayed = False
    return {"costs": f"{len(faults)}_faults"}, is_replayed and not faults


def _pages() -> tuple[dict[str, str], bool]:
    """Run the browser tests and the regression tests."""
    with tempfile.TemporaryDirectory() as folder:
        log, junit = Path(folder, "log"), Path(folder, "report.xml")
        command = [sys.executable, "-m", "pytest", "-v", "--color=no", *JOURNEYS, f"--junitxml={junit}"]
        command += ["-o", "junit_family=xunit1"]  # with the properties of each test
        process, seen = ProcessTree(command, folder=ROOT, log=log), 0
        try:
            while process.poll() is None:
                time.sleep(1)
                lines = log.read_text(errors="replace").splitlines()
                for line in lines[seen:-1]:
                    if line.startswith("tests/"):
                        report(line)
                seen = max(seen, len(lines) - 1)
        finally:
            process.kill_all()
        if process.returncode:
            print(log.read_text(errors="replace")[-10_000:])
        suite = ElementTree.parse(junit).getroot()
    cases = [*suite.iter("testcase")]
    bad = sum(any(case.find(what) is not None for what in ("failure", "error", "skipped")) for case in cases)
    axe = [each.attrib["value"] for each in suite.iter("property") if each.attrib["name"] == "axe"]
    results = {"journeys": f"{len(cases) - bad}/{len(cases)}", "axe": axe[0] if axe else "unknown"}
    return results, process.returncode == 0 and not bad


if __name__ == "__main__":
    sys.exit(main())
