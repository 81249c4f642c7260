"""constraints.txt locks the development environment."""

from itertools import chain

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.compat.versions.lanes import PROJECT, ROOT


def test_lock_has_only_pins_and_satisfies_pyproject():
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    locked = {}
    for pin in (Requirement(line) for line in lines if not line.startswith("#")):
        [exact] = pin.specifier
        assert exact.operator == "=="
        locked[pin.name] = exact.version
    for required in map(Requirement, chain(PROJECT["dependencies"], *PROJECT["optional-dependencies"].values())):
        if required.name != PROJECT["name"]:
            version = locked.get(canonicalize_name(required.name))
            assert version, f"{required} is not locked: run `make lock`"
            assert required.specifier.contains(version, prereleases=True), f"{required} has changed: run `make lock`"
