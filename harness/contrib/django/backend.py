"""A backend for `django.tasks` (Django 6.0 or later) that enqueues in the caller's transaction.

Each Django task becomes a job with `status=True`, named after its function's import path. This module must not be
called `tasks`: Celery's autodiscovery would import it on older versions of Django.
"""

import inspect
import sys
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import wraps
from math import ceil
from traceback import format_exception
from typing import Any

from celery import shared_task, signals
from django.core import checks
from django.db import connections
from django.tasks import DEFAULT_TASK_QUEUE_NAME, Task, TaskContext, TaskResult, TaskResultStatus, task_backends
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TaskError
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json

from harness.arguments.hints import read_signature
from harness.brokers.literals import escape_markers
from harness.brokers.messages import serves_highest_first
from harness.brokers.postgresql import get_priority_order, is_postgresql
from harness.contrib.django import task_results
from harness.contrib.django.project import get_alias, get_harness
from harness.core.errors import ConfigError
from harness.core.ids import uuid7
from harness.delivery.job import Job
from harness.jobs.invocation import CURRENT_INVOCATION, is_decorated
from harness.jobs.task import JobTask
lazy from harness.worker.spawning.inheritance import on_spawn

__all__ = ["HarnessBackend", "HarnessTask", "JobContext"]

#: As with Django's own backends, a task commits for itself and runs once.
_DEFAULT_OPTIONS = {"atomic": False, "retry": (), "base": JobTask, "ignore_result": True}
#: The backend depends on these.
_FIXED_OPTIONS = {"bind": True, "status": True, "validate": False, "serializer": "json"}


@dataclass(frozen=True, kw_only=True)
class HarnessTask(Task):
    """A Django task with job options: `@task(job_options={"atomic": True})`. That requires Django 6.1."""

    job_options: dict[str, Any] = field(default_factory=dict, hash=False)


@dataclass(frozen=True, kw_only=True)
class JobContext(TaskContext):  # type: ignore[misc]
    """The context of a task with `takes_context=True`. `job` offers `progress()` and `checkpoint()`."""

    job: Job


class HarnessBackend(BaseTaskBackend):
    """Runs Django's tasks as jobs on Celery workers. `OPTIONS` holds the job options of all its tasks."""

    task_class = HarnessTask
    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def validate_task(self, task: Task) -> None:
        """Validate a task. Django calls this when it is defined, so this is also where its job is defined."""
        if isinstance(task.run_after, timedelta):  # documented, but Django's own check accepts only a datetime
            replace(task, run_after=None)  # validates the copy
            return
        super().validate_task(task)
        self.define_job(task)

    def define_job(self, task: Task) -> None:
        """Register a task's job with Celery, unless it has one. Raises InvalidTask for an option that is fixed."""
        if (known := task_results.TASKS.get(task.module_path)) is not None and known.func is task.func:
            return
        given = self.options | getattr(task, "job_options", {})
        fixed = _FIXED_OPTIONS | {"name": task.module_path}
        for name, value in fixed.items():
            if given.get(name, value) != value:
                raise InvalidTask(
                    f"{task.module_path} sets the job option {name}, which is always {value!r}. Remove it."
                )
        defaults = _DEFAULT_OPTIONS | ({"retry": None} if given.keys() & {"policy", "max_retries"} else {})
        shared_task(**defaults | given | fixed, harness_hides_task=True)(_build_handler(self, task))
        task_results.TASKS[task.module_path] = task

    def enqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult:
        """Write the task to the inbox in the current transaction, if there is one."""
        self.validate_task(task)
        if isinstance(task.run_after, timedelta):
            task = task.using(run_after=timezone.now() + task.run_after)
        harness = get_harness()
        result = task_results.build_ready(task, uuid7(), args, kwargs, self.alias)
        options: dict[str, Any] = {"headers": {task_results.HEADER: task_results.describe(result)}}
        if task.queue_name != DEFAULT_TASK_QUEUE_NAME:  # which follows Celery's routing
            options["queue"] = task.queue_name
        call = harness.app.tasks[task.module_path].signature(*escape_markers([result.args, result.kwargs]), **options)
        eta = task.run_after and (task.run_after if timezone.is_aware(task.run_after) else task.run_after.astimezone())
        priority = _convert_priority(int(task.priority), not serves_highest_first(harness.app.conf))
        if not task.priority and is_postgresql(harness.app.conf) and get_priority_order(harness.app.conf) is None:
            priority = 0  # a project without priorities need not choose their order
        harness.enqueue(connections[get_alias(harness)], call, job_id=result.id, eta=eta, priority=priority)
        task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> TaskResult:
        """Read a task's result. The caller also sees the tasks that its open transaction has enqueued."""
        running = CURRENT_INVOCATION.get()
        is_running = running is not None and running.job.id == result_id  # its transaction shows its fence as done
        if (result := task_results.load(get_harness(), str(result_id), own=is_running)) is None:
            raise TaskResultDoesNotExist(result_id)
        return result

    def check(self, **kwargs: Any) -> list[checks.CheckMessage]:
        """Report a project without exactly one `Harness`."""
        try:
            get_harness()
        except ConfigError as error:
            return [checks.Error(str(error), obj=f"TASKS[{self.alias!r}]", id="harness.E001")]
        return []


def _convert_priority(priority: int, lowest_first: bool) -> int:
    """Map Django's -100 to 100 onto 0 to 9. Negative, zero and positive values get different queues on Redis."""
    rank = 3 - ceil(priority * 3 / 100) if priority >= 0 else 5 + ceil(-priority * 4 / 100)
    return rank if lowest_first else 9 - rank


def _build_handler(backend: HarnessBackend, task: Task) -> Any:
    """Return the job's function. It has the task's parameters, which options such as `lock=` refer to."""

    def handler(celery_task: Any, /, *args: Any, **kwargs: Any) -> dict[str, Any]:
        invocation = CURRENT_INVOCATION.get()
        assert invocation is not None, "only a worker calls it"
        job = invocation.job
        details = (celery_task.request.headers or {}).get(task_results.HEADER)
        earlier = task_results.load(celery_task.harness, job.id, own=True) if job.attempt > 1 else None
        result = task_results.build_running(task, job.id, args, kwargs, details, celery_task.request.hostname, earlier)
        return task_results.dump(_run(type(backend), result, job))

    parameters = list(read_signature(task.func).parameters.values())[task.takes_context :]
    own = inspect.Parameter("_celery_task", inspect.Parameter.POSITIONAL_ONLY)
    vars(handler)["__signature__"] = inspect.Signature([own, *(p.replace(annotation=p.empty) for p in parameters)])
    handler.__module__ = task.func.__module__
    handler.__name__ = task.name
    handler.__doc__ = task.func.__doc__
    # A decorator may supply or consume arguments. The parameters of a job that has one are not enforced.
    return wraps(handler)(lambda *args, **kwargs: handler(*args, **kwargs)) if is_decorated(task.func) else handler


def _run(sender: type, result: TaskResult, job: Job) -> TaskResult:
    """Call the task's function between Django's signals, and return its successful result."""
    task_started.send(sender, task_result=result)
    context = [JobContext(task_result=result, job=job)] if result.task.takes_context else []
    # The function gets copies, so that the stored result shows the arguments as they were sent.
    args = normalize_json(result.args)
    kwargs = normalize_json(result.kwargs)
    try:
        value = normalize_json(result.task.call(*context, *args, **kwargs))
    except BaseException as error:
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        errors = [*result.errors, TaskError(exception_class_path=path, traceback="".join(format_exception(error)))]
        failed = replace(result, status=TaskResultStatus.FAILED, finished_at=timezone.now(), errors=errors)
        task_finished.send_robust(sender, task_result=failed)
        raise
    done = replace(result, status=TaskResultStatus.SUCCESSFUL, finished_at=timezone.now())
    task_finished.send_robust(sender, task_result=task_results.with_return_value(done, value))
    return done


@signals.worker_init.connect
def _prepare_worker(sender: Any, **_: Any) -> None:
    _define_other_jobs()
    on_spawn(sender, _define_other_jobs)


def _define_other_jobs(*_: Any) -> None:
    """Define jobs for the tasks of other backends, which `task.using(backend=…)` can send here."""
    backends = task_backends.all()
    ours = [backend for backend in backends if isinstance(backend, HarnessBackend)]
    for module in list(sys.modules.values()) if 0 < len(ours) < len(backends) else ():
        for value in list(getattr(module, "__dict__", {}).values()):
            if issubclass(type(value), Task):  # `isinstance` would evaluate lazy objects
                ours[0].define_job(value)
