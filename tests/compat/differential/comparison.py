"""Compare what a job has left with what the plain task left, at each stage of each story."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from tests.compat.differential.app import MODES
from tests.compat.differential.rig import Observations
from tests.compat.differential.stories import Run, Setup

#: Each stage, its story, and whether it follows the story's first ending.
STAGES = {
    "success": ("success", False),
    "retry": ("retry", False),
    "failure": ("failure", False),
    "rejection": ("replay", False),
    "duplicate after success": ("success", True),
    "duplicate after failure": ("failure", True),
    "replay": ("replay", True),
}
#: What a task's body leaves. A duplicate of a job does not run it.
OF_BODY = ("endings", "rows", "calls")
ASPECTS = (*OF_BODY, "status", "events", "files", "alerts", "results", "callbacks")
#: The behaviours that fail by design. If any other plain task did, it would equal a job that is as broken.
FAILING = ("fails_in_before_start", "is_forbidden_by_before_start", "wraps_error")


class Difference(NamedTuple):
    setup: Setup
    behaviour: str
    stage: str
    aspect: str
    plain: Any
    job: Any
    #: The error in the job's dead letter, if it has one and has written nothing.
    error: str

    def __str__(self) -> str:
        where = f"{self.setup} {self.behaviour}, {self.stage}, {self.aspect}"
        return f"{where}:\n  plain {self.plain!r:.600}\n  job   {self.job!r:.600}\n  {self.error:.600}".rstrip()


def compare(setup: Setup, behaviour: str, plain: Run, job: Run) -> Iterator[Difference]:
    """Yield each difference, other than that a job's writes happen once."""
    for story in ("success", "retry") if behaviour not in FAILING else ():
        assert plain.first["endings"][f"{behaviour}.{story}"] == ["done"], f"the plain {behaviour}.{story} has failed"
    for name, kind in job.advice:
        if name == behaviour:
            yield Difference(setup, behaviour, "any stage", "warnings", None, kind, "")
    for stage, (story, is_second) in STAGES.items():
        key = f"{behaviour}.{story}"
        actual = job.second if is_second else job.first
        for aspect in ASPECTS:
            if not stage.startswith("duplicate"):
                allowed = [expect(setup, plain.second if is_second else plain.first, aspect, key)]
            elif aspect in OF_BODY:
                allowed = [job.first[aspect][key]]
            else:  # the duplicate changes nothing, or what it changes on plain Celery
                allowed = [job.first[aspect][key], plain.second[aspect][key]]
            if actual[aspect][key] not in allowed:
                # An earlier refusal leaves its errback, and gets a job replayed whose plain task had succeeded.
                follows_refusal = aspect == "callbacks" or plain.first["endings"][key] == ["done"]
                error = find_error(actual, key) or (find_error(job.first, key) if follows_refusal else "")
                yield Difference(setup, behaviour, stage, aspect, allowed[-1], actual[aspect][key], error)


def find_error(job: Observations, key: str) -> str:
    """Return the error in a job's dead letter, if it has failed and written nothing."""
    return "".join(job["errors"][key]) if job["endings"][key] == ["failed"] and not job["rows"][key] else ""


def expect(setup: Setup, plain: Observations, aspect: str, key: str) -> list[Any]:
    """Return what the plain task has left. An atomic job leaves the rows of one attempt, and none if it fails."""
    values = plain[aspect][key]
    if aspect != "rows" or not MODES[setup.mode].atomic:
        return values
    if plain["endings"][key] == ["failed"]:
        return []
    return [row for number, row in enumerate(values) if row not in values[:number]]
