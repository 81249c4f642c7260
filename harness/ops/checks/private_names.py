"""Check the private names of other libraries that a guarantee depends on, and whose loss would raise no error."""

import sys
from collections.abc import Iterator
from inspect import CO_OPTIMIZED
from types import CodeType
from typing import Any

from harness.ops.checks.facts import Facts
from harness.ops.checks.finding import Diagnosis, Observation, Severity, check
from harness.ops.checks.patches import ADDED_IN, PRIVATE_NAMES


@check(
    "The private names of Celery, kombu, SQLAlchemy and Django that the harness relies on",
    Diagnosis(
        Severity.broken,
        means="The installed version of a library has changed, so the harness's code for it would be skipped silently.",
        do="Install a version of the library that this release of the harness supports, or upgrade the harness.",
    ),
)
def private_names(facts: Facts) -> Iterator[Observation]:
    for module, purposes in PRIVATE_NAMES.items():
        if (used := find_used_names(module)) is not None:
            for name in sorted(list_expected_names(module) - used):
                yield f"{module} no longer uses {name}, which the harness needs for {purposes[name]}."


def list_expected_names(module: str) -> set[str]:
    """Return the names that the installed version of an imported module should use."""
    library = sys.modules[module.partition(".")[0]]
    return {name for name in PRIVATE_NAMES[module] if name not in ADDED_IN or library.VERSION[:2] >= ADDED_IN[name]}


def find_used_names(module: str) -> set[str] | None:
    """Return the names that a module's functions refer to, or None if it is not in use or cannot be read.

    The module is read again, because tracing agents replace its functions. Defining a name does not count as using it.
    """
    loader: Any = getattr(getattr(sys.modules.get(module), "__spec__", None), "loader", None)
    try:
        pending: list[CodeType] = [loader.get_code(module)]
    except Exception:
        return None
    names: set[str] = set()
    while pending and (code := pending.pop()):
        names.update(code.co_names if code.co_flags & CO_OPTIMIZED else ())
        pending += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return names or None
