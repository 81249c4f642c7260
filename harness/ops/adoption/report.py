"""Report on a tracked task: what was observed, its next step, and the test that rehearses it."""

import re
import sys
from collections.abc import Iterable
from dataclasses import dataclass, replace
from inspect import Parameter
from typing import Any

from harness.arguments.hints import read_signature
from harness.ops.adoption.profile import Profile

#: The effects that no rollback undoes. A thread's work is not observed, so it may be such a call.
CALLS = ("network", "subprocess", "concurrency")
#: The pools that run a job in one transaction.
_POOLS = {"prefork", "solo", "thread"}
#: The names that the test uses for itself.
_OWN_NAMES = ("prepare", "observe", "harness_worker")
_COUNT_CALLS = "        # Any calls to other services are real. Point them at a mock server, and count them too."


@dataclass(frozen=True, slots=True)
class Suggestion:
    """The next adoption step for a task.

    Attributes:
        action: One line, which is printed for each task.
        explanation: The same for every task with a step of this name.
        page: The title of the manual's page that the reader needs for this step, if any.
        decorator: The decorator that makes the task a job, or None if the step is not to make it one.
    """

    name: str
    action: str
    explanation: str
    page: str | None = None
    decorator: str | None = None


_ONE_TRANSACTION = (
    "Replace the task's decorator, and keep its options other than acks_late. Its writes and sends then commit "
    "together, exactly once. Nothing is visible until it ends. A failure undoes every write, even a saved status, and "
    "is retried. So check that no other branch calls out, and that no `except` hides an error. Check its type hints "
    "too, because a job rejects arguments that do not fit them."
)
WAIT = Suggestion(
    "wait", "Let it run, or rehearse it as it is.", "A task that was not seen to succeed may do anything."
)
ASK = Suggestion(
    "ask",
    "Decide whether a repeat of its calls does harm.",
    "No rollback undoes a call, so any retry, redelivery or replay can repeat it. If that is harmless, as when it "
    "fetches a page, treat it as a task that only writes. If not, as when it charges a card, no decorator is "
    "enough: the provider must deduplicate the call, or a person must check each call that is in doubt.",
    page="External effects",
)
KEEP = Suggestion("keep", "Leave it tracked.", "No observed run has written or called out.")
REVIEW = Suggestion(
    "review",
    "Before you make it one transaction, look up what changes for:",
    "In one transaction, these can lose work or make the job fail. Leave the task tracked until it passes a rehearsal.",
    page="Jobs in one transaction",
)
DJANGO = Suggestion(
    "django",
    "Make it one transaction:",
    f'{_ONE_TRANSACTION} Harness() must have database="django".',
)
SQLALCHEMY = Suggestion(
    "sqlalchemy",
    "Make it one transaction:",
    f"{_ONE_TRANSACTION} Harness() must have the task's engine as sessions=.",
)
ASYNC_SQLALCHEMY = Suggestion(
    "async_sqlalchemy",
    "Make it an async def in one transaction:",
    f"{SQLALCHEMY.explanation} Replace asyncio.run() with await. Code that calls the task directly must then await it.",
)


def choose_step(task: str, observed: Profile | None, *, is_periodic: bool, django_alias: str | None) -> Suggestion:
    """Return the first step that applies to a task.

    Args:
        task: The task's name.
        observed: None if no run has finished under observation.
        is_periodic: Whether a beat entry sends it.
        django_alias: The Django connection that a job's transaction would use, if the harness has one.
    """
    if observed is None:
        return WAIT
    if calls_out(observed):
        return ASK
    if not observed.commits:
        has_succeeded = observed.runs > observed.failures + observed.logged_errors
        return KEEP if has_succeeded else WAIT  # an error may have come before its first write or call
    if obstacles := _list_obstacles(observed, django_alias or "default"):
        return replace(REVIEW, action=f"{REVIEW.action} {', '.join(obstacles)}.")
    step = _choose_form(observed)
    options = [] if step is DJANGO else ["defer_commits=True"]
    if is_periodic:  # each due time has its own ID, so only a lock keeps two runs apart
        template = task.replace("{", "{{").replace("}", "}}")
        options.append(f"lock={template!r}")
    decorator = f"@harness.job({', '.join(options)})" if options else "@harness.job"
    return replace(step, action=f"{step.action} {decorator}", decorator=decorator)


def calls_out(observed: Profile) -> bool:
    """Return whether a run has called the network, or started a process or a thread."""
    return any(kind in observed.effects for kind in CALLS)


def _choose_form(observed: Profile) -> Suggestion:
    if observed.uses_django:
        return DJANGO
    return ASYNC_SQLALCHEMY if observed.awaits_sqlalchemy else SQLALCHEMY


def _list_obstacles(observed: Profile, django_alias: str) -> list[str]:
    """Name what a task does besides writing that one transaction would change."""
    can_join = [name == f"django:{django_alias}" or name.startswith("postgresql:") for name in observed.databases]
    seen = {
        "files": "file" in observed.effects,
        "a cache or a Redis lock": "cache" in observed.effects,
        "its own lock": "lock" in observed.effects or observed.advisory_locks,
        "another connection": len(can_join) > 1 or not all(can_join),
        "its own transaction control": "transaction_control" in observed.effects,
        "a coroutine under Django": "coroutine" in observed.effects and observed.uses_django,
        "errors that it catches": observed.swallowed_errors or observed.logged_errors,
        "raising Ignore (it would roll back)": observed.ignored,
        "its pool (gevent needs atomic=False, and eventlet runs no job)": set(observed.pools) - _POOLS,
    }
    return [name for name, is_seen in seen.items() if is_seen]


@dataclass(frozen=True, slots=True)
class CeleryOptions:
    """The options under which Celery runs a task again. `autoretry_for` has the names of the classes."""

    acks_late: bool
    autoretry_for: list[str]
    max_retries: int | None


@dataclass(frozen=True, slots=True)
class TaskReport:
    """The facts about one tracked task, and its next step.

    Attributes:
        observed: None if no run has finished under observation.
        celery: None if only workers import the task.
        lost_runs: The number of its dead letters whose reason is `crashed`. A killed run leaves no observation.
        is_periodic: Whether a beat entry sends it.
        rehearsal: The lines of a test that puts the task through every fault.
    """

    task: str
    observed: Profile | None
    celery: CeleryOptions | None
    lost_runs: int
    is_periodic: bool
    step: Suggestion
    rehearsal: list[str]

    @property
    def repeats(self) -> list[str]:
        """The known reasons why the task's work can run twice."""
        options = self.celery or CeleryOptions(acks_late=False, autoretry_for=[], max_retries=None)
        reasons = {
            "acks_late": options.acks_late,
            "autoretry_for": options.autoretry_for,
            "observed retries": self.observed is not None and self.observed.retries,
            "overlapping beat runs": self.is_periodic,
            "replays of lost runs": self.lost_runs,
        }
        return [reason for reason, applies in reasons.items() if applies]


def build_report(
    name: str, task: Any, observed: Profile | None, *, lost_runs: int, is_periodic: bool, django_alias: str | None
) -> TaskReport:
    """Return the report on a task. `task` is None if this process has not imported it."""
    return TaskReport(
        task=name,
        observed=observed,
        celery=None if task is None else _read_options(task),
        lost_runs=lost_runs,
        is_periodic=is_periodic,
        step=choose_step(name, observed, is_periodic=is_periodic, django_alias=django_alias),
        rehearsal=build_rehearsal(name, task, observed or Profile(), is_periodic=is_periodic),
    )


def _read_options(task: Any) -> CeleryOptions:
    errors = getattr(task, "autoretry_for", None) or ()
    return CeleryOptions(bool(task.acks_late), [error.__name__ for error in errors], task.max_retries)


def rank(reports: Iterable[TaskReport]) -> list[TaskReport]:
    """Return the tasks that have written or called out: those that can repeat first, then by lost runs and runs."""
    ranked = [it for it in reports if it.observed is not None and (it.observed.commits or calls_out(it.observed))]
    return sorted(ranked, key=lambda it: (not it.repeats, -it.lost_runs, -(it.observed or Profile()).runs, it.task))


def build_rehearsal(name: str, task: Any, observed: Profile, *, is_periodic: bool) -> list[str]:
    """Return the lines of a test module. Its author fills in each `...`.

    Args:
        name: The task's name.
        task: None if this process has not imported it.
        observed: What its runs have done.
        is_periodic: Whether a beat entry sends it. A test's worker would not see an entry that a scheduler has stored.
    """
    tables = {write.partition(" ")[2] for write in observed.writes if not write.endswith(".once_fences")} - {""}
    where = f"in {', '.join(sorted(tables))}" if tables else "behind"
    define = "async def" if observed.awaits_sqlalchemy else "def"
    parameters = _list_required(task)
    names = [it.name for it in parameters]
    passed = [f"{it.name}={it.name}" if it.kind is Parameter.KEYWORD_ONLY else it.name for it in parameters]
    if task is None:
        names, passed = ["arguments"], ["*arguments"]
    imported, reference = _build_import(name, task, names)
    title = re.sub(r"\W", "_", name.rpartition(".")[2])
    overlap = ", overlap=True" if is_periodic else ""
    return [
        imported,
        "",
        f"def test_{title}_survives_every_fault(harness_worker):",
        f"    {define} prepare():",
        "        # Commit fresh rows for one run. Rehearse each branch, such as a new and a known customer.",
        *([f"        {each} = ..." for each in names] or ["        ..."]),
        f"        return {reference}.s({', '.join(passed)})",
        "",
        f"    {define} observe({', '.join(names if task is not None else passed)}):",
        f"        # Read what that run must leave {where}, without new IDs or times.",
        *([_COUNT_CALLS] if calls_out(observed) or not observed.runs else []),
        "        return ...",
        "",
        f"    harness_worker.rehearse(prepare, observe{overlap})",
    ]


def _list_required(task: Any) -> list[Parameter]:
    """Return the parameters that a sender must pass."""
    if task is None:
        return []
    try:
        parameters = read_signature(task.run).parameters.values()
    except TypeError, ValueError:  # not a Python function
        return []
    variadic = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
    return [it for it in parameters if it.default is Parameter.empty and it.kind not in variadic]


def _build_import(name: str, task: Any, parameters: list[str]) -> tuple[str, str]:
    """Return the statement that imports a task, and the expression that then refers to it."""
    module, variable = ("", "") if task is None else (task.__module__, task.__name__)
    if getattr(getattr(sys.modules.get(module), variable, None), "name", None) != name:
        return "from celery import current_app  # also import the task's module", f"current_app.tasks[{name!r}]"
    if variable in (*_OWN_NAMES, *parameters) or variable.startswith("test"):  # pytest would collect the latter
        return f"from {module} import {variable} as rehearsed_task", "rehearsed_task"
    return f"from {module} import {variable}", variable
