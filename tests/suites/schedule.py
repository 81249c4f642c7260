"""Divide the selected files into parts of equal duration, and start the slowest first."""

import re
from dataclasses import dataclass

import pytest

from tests.suites.durations import estimate_files
from tests.suites.selection import get_file

#: Files that take fewer seconds keep their order.
SLOW_FILE = 15.0


@dataclass(frozen=True)
class Part:
    number: int
    count: int

    def choose_files(self, seconds: dict[str, float]) -> set[str]:
        """Give each file, slowest first, to the part that has the least work, and return this part's files."""
        parts: list[dict[str, float]] = [{} for _ in range(self.count)]
        for file in sorted(seconds, key=lambda file: (-seconds[file], file)):
            min(parts, key=lambda part: sum(part.values()))[file] = seconds[file]
        return set(parts[self.number - 1])


def parse_part(text: str) -> Part:
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise pytest.UsageError(f"--part must be a part and the number of parts, such as 1/3, not {text!r}.")
    return Part(int(found[1]), int(found[2]))


class Scheduler:
    """A plugin that keeps one part of the tests that `-m` and `-k` have selected."""

    def __init__(self, part: Part) -> None:
        self._part = part

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        seconds = estimate_files(config.rootpath, items)
        files = self._part.choose_files(seconds)
        if others := [item for item in items if get_file(item.nodeid) not in files]:
            config.hook.pytest_deselected(items=others)
            items[:] = [item for item in items if get_file(item.nodeid) in files]
        if hasattr(config, "workerinput"):  # so that a parallel run does not end waiting for one file
            items.sort(key=lambda item: -max(seconds[get_file(item.nodeid)], SLOW_FILE))
