"""Inspect a tracked task's definition, and build the diff that makes it a job."""

import ast
import inspect
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from types import FunctionType
from typing import Any

from celery import Celery, Task
from celery.worker.request import Request
from kombu.utils.imports import symbol_by_name

from harness.core.errors import HarnessError
from harness.core.validation import Signature
from harness.features.tracking.selection import has_custom_strategy
from harness.jobs.binding import INJECTED
from harness.jobs.options import CORE_OPTIONS
from harness.jobs.options.names import check_names
from harness.jobs.options.option import NewOption, is_mentioned
from harness.jobs.task import JobTask
from harness.ops.adoption.source import get_function, is_task_decorator, parse
from harness.runtime import Runtime

_CELERY = frozenset(dir(Task))
#: A job decides these itself.
_ACKNOWLEDGEMENT = re.compile(r"acks_late|acks_on_\w+|reject_on_worker_lost")
#: Job options that an application's attribute of the same name would be taken for, or that the change may set.
_RESERVED = {option.name for option in CORE_OPTIONS if not isinstance(option, NewOption)} | {
    "atomic",
    "on_expired",
}


class TaskDefinition:
    """A tracked task's class, decorator and function."""

    def __init__(self, task: Any) -> None:
        self.task = task
        self.cls = task.__class__
        self.function = get_function(task)
        self.tree = parse(self.function) if self.function else None
        self.decorator = next(filter(is_task_decorator, self.tree.decorator_list if self.tree else ()), None)
        self.keywords = self.decorator.keywords if isinstance(self.decorator, ast.Call) else []

    def list_wrappers(self) -> Iterator[FunctionType]:
        """Yield the functions that run around the task's own: those of its base classes and its decorators."""
        for owner in self.cls.__mro__:
            if isinstance(call := vars(owner).get("__call__"), FunctionType):
                yield call
        wrapper = self.task.run
        while hasattr(wrapper, "__wrapped__"):
            if isinstance(function := getattr(wrapper, "__func__", wrapper), FunctionType):
                yield function
            wrapper = wrapper.__wrapped__

    def find_blockers(self) -> dict[str, str]:
        """Return the kinds of concern that a job would reject, each with details or an empty string."""
        found = {}
        if has_custom_strategy(self.task):
            found["strategy"] = ""
        if symbol_by_name(self.task.Request) is not Request:
            found["request"] = ""
        if injected := self._signature.injected:
            found["injected"] = f"({', '.join(injected)})"
        if clashes := sorted(self._rejected - self._removable):
            found["option"] = f"({', '.join(clashes)})"
        return found

    @cached_property
    def _signature(self) -> Signature:
        with suppress(HarnessError):
            return Signature.of(self.task.run, INJECTED, validate=False, wrapped=True)
        return Signature.of(lambda: None, INJECTED)

    @cached_property
    def _rejected(self) -> set[str]:
        """The task's own attributes that a job would take for an option, or for a misspelt one."""
        own = {name: value for name, value in vars(self.cls).items() if name not in _CELERY and name[0] != "_"}
        rejected = own.keys() & _RESERVED
        for name in own.keys() - _RESERVED:
            try:
                probe = type("Probe", (JobTask,), {name: own[name], "name": self.task.name, "_decorated": True})
                check_names(probe, JobTask, Runtime.get_job_options(), self._signature)
            except HarnessError:
                rejected.add(name)
        return rejected

    @cached_property
    def _removable(self) -> set[str]:
        """The rejected options in the decorator that have no effect, such as `countdown=` or `ignore_results=`."""
        written = {keyword.arg for keyword in self.keywords}
        return {name for name in self._rejected - _RESERVED if name in written and not is_mentioned(self.cls, name)}

    def is_at_most_once(self) -> bool:
        """Return whether the application has chosen early acknowledgement, rather than left it at Celery's default."""
        if self.task.acks_late:
            return False
        if self.task.app.conf.task_acks_late:
            return True
        for keyword in self.keywords:
            shared = self.function and keyword.arg is None and self.function.__globals__.get(ast.unparse(keyword.value))
            if keyword.arg == "acks_late" or (isinstance(shared, Mapping) and "acks_late" in shared):
                return True
        # Celery copies its default onto every class that it binds, so only the source tells them apart.
        for owner in self.cls.__mro__:
            if "acks_late" in vars(owner) and "_decorated" not in vars(owner) and owner.__module__ != Task.__module__:
                with suppress(OSError, TypeError):
                    if re.search(r"^\s+acks_late\b.*=", inspect.getsource(owner), re.MULTILINE):
                        return True
        return False

    def expires(self) -> bool:
        """Return whether the task or its entry in `beat_schedule` sets an expiry."""
        entries = [entry for entry in self.task.app.conf.beat_schedule.values() if entry.get("task") == self.task.name]
        return bool(self.task.expires) or any((entry.get("options") or {}).get("expires") for entry in entries)

    def uses_other_app(self) -> bool:
        """Return whether the task was declared on another Celery app, which shares its tasks with this one."""
        values = self.function.__globals__.values() if self.function else ()
        return any(issubclass(type(value), Celery) and value is not self.task.app for value in values)

    def has_type_hints(self) -> bool:
        """Return whether a job would validate the arguments."""
        return self.tree is None or any(isinstance(it, ast.arg) and it.annotation for it in ast.walk(self.tree.args))

    def build_change(self, options: Mapping[str, str]) -> list[str]:
        """Return the lines of a diff that makes the task a job with `options`, unless it has set them itself."""
        lines = ["+from harness import JobTask"]
        parent = self.cls.__bases__[0]
        base = "JobTask"
        added = [f"{name}={value}" for name, value in options.items()]
        if "_decorated" not in vars(self.cls):
            return [
                *lines,
                f" # Add JobTask as the last base of {self.cls.__name__}, and set {', '.join(added)} on it.",
            ]
        if parent not in (Task, self.task.app.Task):
            written = next((ast.unparse(it.value) for it in self.keywords if it.arg == "base"), parent.__name__)
            base = f"{parent.__name__}Job"
            lines.append(f"+class {base}({written}, JobTask): ...")
        if self.decorator is None:
            return [*lines, f" # Where the task is defined, set {', '.join([f'base={base}', *added])}."]
        call = self.decorator if isinstance(self.decorator, ast.Call) else ast.Call(self.decorator, [], [])
        kept = [
            it
            for it in self.keywords
            if it.arg not in ("base", *self._removable) and not _ACKNOWLEDGEMENT.fullmatch(it.arg or "")
        ]
        names = {keyword.arg for keyword in kept}
        added = [f"{name}={value}" for name, value in {"base": base, **options}.items() if name not in names]
        if any(keyword.arg is None for keyword in kept):  # shared options may include a base of their own
            shared = [f"**{ast.unparse(keyword.value)}" for keyword in kept if keyword.arg is None]
            kept = [keyword for keyword in kept if keyword.arg is not None]
            added = [f"**{{{', '.join(shared)}, **dict({', '.join(added)})}}"]
        arguments = ", ".join([*map(ast.unparse, [*call.args, *kept]), *added])
        return [*lines, f"-@{ast.unparse(self.decorator)}", f"+@{ast.unparse(call.func)}({arguments})"]
