"""Record how long each file's tests take, and estimate a run from that record."""

from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.suites.selection import get_file

#: Relative to pytest's root directory.
STORED = Path("tests/suites/durations.txt")
HEADER = "# File, suite, tests and their seconds. Written by --record-durations."
#: Seconds assumed for a test whose file has no record.
UNIT_SECONDS = 0.05
SCENARIO_SECONDS = 30.0
OTHER_SECONDS = 3.0
#: Folders whose tests run a whole campaign or application.
SCENARIOS = ("tests/campaigns/", "tests/project/")


@dataclass
class Duration:
    tests: int = 0
    seconds: float = 0.0


def read_durations(root: Path) -> dict[tuple[str, str], Duration]:
    """Return the stored durations by file and suite."""
    if not (root / STORED).exists():
        return {}
    rows = [line.rsplit(maxsplit=3) for line in (root / STORED).read_text().splitlines()[1:]]
    return {(file, suite): Duration(int(tests), float(seconds)) for file, suite, tests, seconds in rows}


def estimate_files(root: Path, items: list[pytest.Item]) -> dict[str, float]:
    """Return the seconds that these tests will take, by file."""
    stored = read_durations(root)
    seconds: dict[str, float] = defaultdict(float)
    for item in items:
        if duration := stored.get(_get_key(item)):
            estimate = duration.seconds / duration.tests
        elif item.get_closest_marker("unit"):
            estimate = UNIT_SECONDS
        else:
            estimate = SCENARIO_SECONDS if item.nodeid.startswith(SCENARIOS) else OTHER_SECONDS
        seconds[get_file(item.nodeid)] += estimate
    return seconds


class Recorder:
    """A plugin that stores the durations of the files that ran, keeps the others and forgets deleted files."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._measured: dict[tuple[str, str], Duration] = defaultdict(Duration)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.user_properties:  # xdist's report of a crashed process
            return
        duration = self._measured[_get_key(report)]
        duration.seconds += report.duration
        if report.when == "setup":
            duration.tests += 1

    def pytest_sessionfinish(self) -> None:
        lines = [
            f"{file} {suite} {duration.tests} {duration.seconds:.1f}"
            for (file, suite), duration in sorted((read_durations(self._root) | self._measured).items())
            if (self._root / file).is_file()
        ]
        (self._root / STORED).write_text("\n".join([HEADER, *lines, ""]))


def _get_key(test: pytest.Item | pytest.TestReport) -> tuple[str, str]:
    return get_file(test.nodeid), str(dict(test.user_properties)["suite"])
