"""`make caps`: list each runtime requirement whose newest release we exclude. Exits with 1 if there is one."""

import subprocess
import sys
from collections.abc import Iterable

from packaging.requirements import Requirement
from packaging.version import Version

from tests.compat.versions.lanes import PROJECT

#: The extras that only this repository installs.
DEVELOPMENT_EXTRAS = ("dev", "docs", "lint", "stubs", "test", "test-short")


def read_runtime_requirements() -> list[Requirement]:
    extras = [lines for name, lines in PROJECT["optional-dependencies"].items() if name not in DEVELOPMENT_EXTRAS]
    lines = {*PROJECT["dependencies"], *(line for extra in extras for line in extra)}
    return [Requirement(line) for line in sorted(lines)]


def find_newest(name: str) -> Version:
    """Ask pip's index for the newest final release, even if it needs a newer Python."""
    command = [sys.executable, "-m", "pip", "index", "versions", "--ignore-requires-python", name]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"pip could not list the releases of {name}:\n{done.stderr}")
    return Version(done.stdout.partition("(")[2].partition(")")[0])  # the first line is "name (version)"


def list_stale(requirements: Iterable[Requirement]) -> list[str]:
    stale = []
    for requirement in requirements:
        is_capped = any(bound.operator not in (">", ">=") for bound in requirement.specifier)
        if is_capped and (newest := find_newest(requirement.name)) not in requirement.specifier:
            stale.append(f"{requirement.name}{requirement.specifier} excludes {newest}")
    return stale


def main() -> int:
    stale = list_stale(read_runtime_requirements())
    print("\n".join(stale) or "Every runtime requirement allows its newest release.")
    return int(bool(stale))


if __name__ == "__main__":
    sys.exit(main())
