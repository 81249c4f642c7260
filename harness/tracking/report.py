"""Combine a tracked task's profile and source into advice on promoting it to a job."""

import ast
import re
from dataclasses import dataclass
from types import FunctionType
from typing import Any, Literal

from celery import Celery, Task

from harness.runtime import Runtime
from harness.tracking.profile import Profile
from harness.tracking.selection import has_custom_strategy
from harness.tracking.source import MAX_DEPTH, Definition, Hint, find_hints, get_function, locate, parse

#: Seconds above which a run is too long for one transaction.
LONG_RUN = 60.0
BLIND_SPOTS = (
    "Branches that no observed run took. Busy tasks are sampled.",
    "Statements that bypass Django and SQLAlchemy or run in another thread, and writes inside SQL functions.",
    "Runs whose process was killed.",
    f"Source more than {MAX_DEPTH} calls deep, in libraries, in signal receivers or in overrides such as save().",
    "Whether other processes rely on seeing a task's writes before it ends.",
)
#: Each concern, and the step that addresses it.
STEPS = {
    "lock": "Replace the lock with lock=, or call job.commit() inside it. Otherwise it is released before the commit.",
    "network": 'Move network calls into their own task, or use effects="external". A rollback cannot undo them.',
    "write_in_loop": "If progress must survive a failure, call job.checkpoint(). Otherwise all of it is rolled back.",
    "write_then_raise": "Move writes that record a failure to on_failure or on_retry. A failed job is rolled back.",
    "swallowed_error": "Wrap statements whose errors are caught in atomic() or begin_nested().",
    "other_connection": "Use one connection. Others neither commit with the job nor see its writes.",
    "concurrency": "Keep database access in the task's thread. Other threads and processes are outside the job.",
    "set_local": "Check SET LOCAL: in a job it stays in force after commit().",
    "replace": "Remove replace(), which jobs do not support.",
    "long": f"Split runs of more than {LONG_RUN:g} s with job.checkpoint(). A job holds its locks until it commits.",
    "strategy": "Remove the custom Strategy. Jobs do not support one, and it may bypass tracking.",
    "other_app": "Declare all tasks on the app that has the Harness. Another Celery app sends before the job commits.",
    "no_source": "Review the task by hand: its source is unavailable.",
}


@dataclass(frozen=True, slots=True)
class TaskReport:
    """The advice for one tracked task.

    Attributes:
        status: `review` if there are concerns. Otherwise `ready`, or `unobserved` before the first run, or
            `no_writes` if the task has nothing to gain from becoming a job.
        concerns: The step to take for each concern.
        change: The lines of a diff that makes the task a job.
    """

    task: str
    location: str | None
    status: Literal["ready", "review", "no_writes", "unobserved"]
    observed: Profile | None
    source: list[Hint]
    concerns: dict[str, str]
    change: list[str]


def read_profiles(harness: Runtime) -> dict[str, Profile] | None:
    """Return the profiles by task name, or None if their table is unavailable."""
    with harness.database.begin("read_profiles") as session:
        if not harness.store.tracked.is_available(session):
            return None
        stored = harness.store.tracked.read_profiles(session, harness.settings.service)
    return {task: Profile().add(values) for task, values in stored.items()}


def build_report(task: Any, profile: Profile | None) -> TaskReport:
    """Return the advice for a task. `profile` is None if no run was observed."""
    function = get_function(task)
    definition = parse(function) if function else None
    hints = find_hints(function) if function else []
    observed = profile or Profile()
    kinds = {hint.kind for hint in hints}
    indications = {
        "write": observed.commits,
        "commit": observed.commits and not all(name.startswith("django:") for name in observed.databases),
        "lock": observed.advisory_locks,
        "write_in_loop": observed.max_commits > 5,
        "write_then_raise": observed.failures_after_commit,
        "swallowed_error": observed.swallowed_errors,
        "other_connection": len(observed.databases) > 1,
        "long": observed.max_seconds > LONG_RUN,
        "strategy": has_custom_strategy(task),
        "other_app": function and (observed.sends or "send" in kinds) and _uses_other_app(task, function),
        "no_source": definition is None,
    }
    kinds |= {kind for kind, present in indications.items() if present}
    concerns = {kind: step for kind, step in STEPS.items() if kind in kinds}
    writes = not kinds.isdisjoint(("write", "commit"))
    return TaskReport(
        task=task.name,
        location=locate(function, function.__code__.co_firstlineno) if function else None,
        status="review" if concerns else "unobserved" if profile is None else "ready" if writes else "no_writes",
        observed=profile,
        source=hints,
        concerns=concerns,
        change=_build_change(task, definition, kinds),
    )


def _uses_other_app(task: Any, function: FunctionType) -> bool:
    """Return whether the task was declared on another Celery app, which shares its tasks with this one."""
    return any(issubclass(type(value), Celery) and value is not task.app for value in function.__globals__.values())


def _build_change(task: Any, definition: Definition | None, kinds: set[str]) -> list[str]:
    options = {"defer_commits": "True"} if "commit" in kinds else {}
    if definition and any(isinstance(node, ast.arg) and node.annotation for node in ast.walk(definition.args)):
        options["validate"] = "False"  # Celery has never enforced these hints
    lines = ["+from harness import JobTask"]
    decorator = _find_decorator(definition)
    keywords = decorator.keywords if isinstance(decorator, ast.Call) else []
    parent = type(task).__bases__[0]
    base = "JobTask"
    if parent not in (Task, task.app.Task):
        written = next((ast.unparse(keyword.value) for keyword in keywords if keyword.arg == "base"), parent.__name__)
        base = f"{parent.__name__}Job"
        lines.append(f"+class {base}({written}, JobTask): ...")
    added = [f"{name}={value}" for name, value in ({"base": base} | options).items()]
    if decorator is None:
        return [*lines, f" # Where the task is defined, set {', '.join(added)}."]
    kept = [ast.unparse(keyword) for keyword in keywords if keyword.arg not in ("base", "acks_late")]
    name = ast.unparse(decorator.func if isinstance(decorator, ast.Call) else decorator)
    return [*lines, f"-@{ast.unparse(decorator)}", f"+@{name}({', '.join(kept + added)})"]


def _find_decorator(definition: Definition | None) -> ast.expr | None:
    decorators = definition.decorator_list if definition else []
    return next((node for node in decorators if re.match(r"[\w.]*task(\(|$)", ast.unparse(node))), None)
