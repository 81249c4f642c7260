"""Check for `async def` functions that Celery calls without `await`."""

import inspect
from collections import defaultdict
from collections.abc import Iterator
from weakref import ReferenceType

from celery import Task, signals
from celery.utils.dispatch import Signal

from harness.core.callables import is_async_function
from harness.jobs.bases import overrides
from harness.ops.checks.facts import Facts
from harness.ops.checks.finding import AtStartup, Diagnosis, Observation, Severity, check
from harness.runtime import is_job

_HOOKS = ("before_start", "on_success", "on_retry", "on_failure", "after_return")


@check(
    "`async def` hooks, signal receivers and plain tasks",
    Diagnosis(
        Severity.warning,
        means="Celery does not await it, so its body never runs.",
        do="Define it with def. It can call asyncio.run().",
    ),
    PLAIN := Diagnosis(
        Severity.warning,
        means="Celery does not await a task, so its body never runs.",
        do="Make it a job with @harness.job, or define it with def and call asyncio.run().",
    ),
    start=AtStartup.logs,
)
def not_awaited(facts: Facts) -> Iterator[Observation]:
    hooks = defaultdict(list)
    for name, task in sorted(facts.harness.app.tasks.items()):
        for hook in _HOOKS:
            if is_async_function(getattr(task, hook, None)):
                hooks[hook].append(name)
        is_awaited = is_job(task) or overrides(type(task), "__call__", Task)
        if not is_awaited and is_async_function(task.run) and facts.pool in ("prefork", "solo", "thread", "gevent"):
            yield PLAIN, f"The plain task {name} is an async function."
    for hook, names in hooks.items():
        yield f"{hook} is an async function in {', '.join(names)}."
    for name, signal in inspect.getmembers(signals, lambda value: isinstance(value, Signal)):
        for _, reference in signal.receivers:
            if is_async_function(receiver := reference() if isinstance(reference, ReferenceType) else reference):
                yield f"The {name} receiver {getattr(receiver, '__name__', receiver)} is an async function."
