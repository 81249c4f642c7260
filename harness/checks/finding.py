"""Checks, their possible results and their findings."""

import shlex
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Literal

from harness.checks.facts import Facts


class Verdict(StrEnum):
    """The severity of a finding, worst first. `broken` means that a guarantee does not hold."""

    broken = "broken"
    warning = "warning"
    unknown = "unknown"
    corrected = "corrected"
    accepted = "accepted"
    ok = "ok"


class Start(StrEnum):
    """A check's role in worker startup."""

    #: A broken guarantee stops the worker. Warnings are logged.
    refuses = "exits"
    #: Findings are logged.
    logs = "logs"
    #: Findings are logged and the setting is overridden.
    corrects = "corrects"
    #: The check is skipped.
    no = "–"


@dataclass(frozen=True, slots=True)
class Answer:
    """A possible result of a check, with its consequence (`means`) and fix (`do`)."""

    verdict: Verdict
    means: str
    do: str

    def about(self, placeholder: str, value: str) -> "Answer":
        """Return a copy with a placeholder such as ROLE filled in, so that its command can be pasted."""
        return replace(self, do=self.do.replace(placeholder, shlex.quote(value)))


#: An informational result.
NOTE = Answer(Verdict.ok, "", "")
#: A check yields a diagnosis with details. A plain string selects its first diagnosis.
Found = str | tuple[Answer, str]
Part = Literal["configuration", "database", "redis", "rabbitmq", "streams", "pubsub", "source_queues"]
Function = Callable[[Facts], Iterator[Found]]


@dataclass(frozen=True, slots=True)
class Check:
    """A named check, which passes if its function yields nothing.

    `about` names the settings it inspects, and `part` the server that must have been read.
    """

    name: str
    about: str
    answers: tuple[Answer, ...]
    start: Start
    part: Part
    function: Function


@dataclass(frozen=True, slots=True)
class Finding:
    """A check's result: the observation (`what`), its consequence (`means`) and the fix (`do`)."""

    name: str
    verdict: Verdict
    what: str = ""
    means: str = ""
    do: str = ""
    about: str = field(default="", compare=False)
    #: Whether the check itself raised.
    crashed: bool = field(default=False, compare=False)

    def __str__(self) -> str:
        return " ".join(part for part in (f"{self.name}:", self.what, self.means, self.do) if part)


def check(
    about: str, *answers: Answer, start: Start = Start.refuses, part: Part = "configuration"
) -> Callable[[Function], Check]:
    """Turn a function into a check, named after it with hyphens.

    `--accept` covers all results of a check. If a broken guarantee does not stop workers, give it a separate check, so
    that accepting a warning cannot hide it.
    """

    def make(function: Function) -> Check:
        return Check(function.__name__.replace("_", "-"), about, answers, start, part, function)

    return make
