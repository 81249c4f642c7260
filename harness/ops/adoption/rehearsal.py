"""Write the test that rehearses a task, with gaps for the data that only its author knows."""

import re
import sys
from inspect import Parameter
from typing import Any

from harness.arguments.hints import read_signature
from harness.ops.adoption.profile import Profile
from harness.ops.adoption.steps import calls_out

#: The names that the test uses for itself.
_OWN_NAMES = ("prepare", "observe", "harness_worker")
_COUNT_CALLS = "        # Any calls to other services are real. Point them at a mock server, and count them too."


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
