"""Checks, their possible results and their findings."""

import shlex
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Literal

from harness.ops.checks.facts import Facts


class Severity(StrEnum):
    """The severity of a finding, worst first. `broken` means that a guarantee does not hold."""

    broken = "broken"
    warning = "warning"
    unknown = "unknown"
    corrected = "corrected"
    accepted = "accepted"
    ok = "ok"


class AtStartup(StrEnum):
    """A check's role in worker startup."""

    #: A broken guarantee stops the worker. Warnings are logged.
    exits = "exits"
    #: Findings are logged.
    logs = "logs"
    #: Findings are logged and the setting is overridden.
    corrects = "corrects"
    #: The check is skipped.
    skipped = "–"


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """A possible result of a check, with its consequence (`means`) and fix (`do`)."""

    verdict: Severity
    means: str
    do: str

    def substitute(self, placeholder: str, value: str) -> Diagnosis:
        """Return a copy with a placeholder such as ROLE filled in, so that its command can be pasted."""
        return replace(self, do=self.do.replace(placeholder, shlex.quote(value)))


#: An informational result.
NOTE = Diagnosis(Severity.ok, "", "")
#: A check yields a diagnosis with details. A plain string selects its first diagnosis.
Observation = str | tuple[Diagnosis, str]
Part = Literal["configuration", "database", "redis", "rabbitmq", "streams", "pubsub", "source_queues"]
Function = Callable[[Facts], Iterator[Observation]]


@dataclass(frozen=True, slots=True)
class Check:
    """A named check, which passes if its function yields nothing.

    `about` names the settings it inspects, and `part` the server that must have been read.
    """

    name: str
    about: str
    diagnoses: tuple[Diagnosis, ...]
    start: AtStartup
    part: Part
    function: Function


@dataclass(frozen=True, slots=True)
class Finding:
    """A check's result: the observation (`what`), its consequence (`means`) and the fix (`do`)."""

    name: str
    verdict: Severity
    what: str = ""
    means: str = ""
    do: str = ""
    about: str = field(default="", compare=False)
    #: Whether the check itself raised.
    crashed: bool = field(default=False, compare=False)

    def __str__(self) -> str:
        return " ".join(part for part in (f"{self.name}:", self.what, self.means, self.do) if part)


def check(
    about: str, *diagnoses: Diagnosis, start: AtStartup = AtStartup.exits, part: Part = "configuration"
) -> Callable[[Function], Check]:
    """Turn a function into a check, named after it with hyphens.

    `--accept` covers all results of a check. If a broken guarantee does not stop workers, give it a separate check, so
    that accepting a warning cannot hide it.

    A starting worker reads only its configuration and PostgreSQL, so it skips the checks of any other `part`.
    """
    if part not in ("configuration", "database"):
        start = AtStartup.skipped

    def make(function: Function) -> Check:
        return Check(function.__name__.replace("_", "-"), about, diagnoses, start, part, function)

    return make
