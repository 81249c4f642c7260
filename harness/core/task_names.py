"""The names of the harness's own tasks, and patterns that select tasks by name."""

from collections.abc import Sequence
from fnmatch import fnmatchcase

PRUNE = "harness.prune"
REPLAY = "harness.replay"
DISCARD = "harness.discard"
ALERT = "harness.alert"
SEAL = "harness.seal"
MAP_RESULTS = "harness.results"


def matches(name: str, patterns: Sequence[str]) -> bool:
    """Return whether `name` matches one of the glob patterns and none of those that start with `!`."""
    if any(fnmatchcase(name, pattern[1:].lstrip()) for pattern in patterns if pattern.startswith("!")):
        return False
    return any(fnmatchcase(name, pattern) for pattern in patterns)
