"""Checks of the jobs and tasks: their names, their classes, their hooks, and when their messages are acknowledged."""

import inspect
from collections import defaultdict
from collections.abc import Iterator
from weakref import ReferenceType

from celery import Task, signals
from celery.app.defaults import DEFAULTS
from celery.utils.dispatch import Signal
from kombu.utils.imports import symbol_by_name

from harness.core.callables import is_async_function
from harness.core.task_names import matches
from harness.core.text import safe_repr
from harness.jobs.bases import overrides
from harness.jobs.options.option import get_declared, is_harness_object, is_own_attribute
from harness.jobs.options.retries import describe_ignored_delays
from harness.ops.checks.facts import Facts
from harness.ops.checks.finding import AtStartup, Diagnosis, Observation, Severity, check
from harness.runtime import is_job
from harness.worker.consumer import job_strategy
from harness.worker.request import ExternalRequest, JobRequest

#: The job options that plain tasks have too.
_CELERY_OPTIONS = ("time_limit", "soft_time_limit")
#: Options of other job queues and of Celery's extensions, which Celery accepts like any other name.
_FOREIGN_OPTIONS = (
    *("retries", "attempts", "max_attempts", "tries", "retry_delay", "min_backoff", "max_backoff"),
    *("timeout", "job_timeout", "queue_name", "idempotency_key", "queueing_lock", "unique_on", "unique_for"),
)
_HOOKS = ("before_start", "on_success", "on_retry", "on_failure", "after_return")


@check(
    "options, time limits and signature of a job",
    Diagnosis(
        Severity.broken,
        means="This job cannot be sent, and workers will not start.",
        do="Correct its definition.",
    ),
)
def job_options(facts: Facts) -> Iterator[Observation]:
    for _, task in sorted(facts.harness.app.tasks.items()):
        if (refusal := getattr(task, "refusal", None)) is not None:
            yield str(refusal)


@check(
    "job options on a plain task; options of other queues on a job, such as `max_attempts=`; "
    "`default_retry_delay=` or `retry_backoff=` on a job",
    Diagnosis(
        Severity.warning,
        means="Only jobs have this option, so it has no effect.",
        do="Make the task a job with base=JobTask or @harness.job, or remove the option.",
    ),
    FOREIGN := Diagnosis(
        Severity.warning,
        means="Neither Celery nor the harness reads this option, so it has no effect.",
        do="Use policy= or max_retries= for attempts and delays, time_limit= for a timeout, queue= for the queue, and "
        "unique= or a job ID to deduplicate.",
    ),
    DELAYS := Diagnosis(
        Severity.warning,
        means="The job's policy sets the delay after an error, by default 30 to 60 seconds at first.",
        do="Replace the option with policy=.",
    ),
    start=AtStartup.logs,
)
def ignored_options(facts: Facts) -> Iterator[Observation]:
    options = [option for option in facts.harness.get_job_options() if option.name not in _CELERY_OPTIONS]
    for name, task in sorted(facts.harness.app.tasks.items()):
        cls = type(task)
        if is_job(task):
            if task.refusal is None and (warning := describe_ignored_delays(cls)):
                yield DELAYS, warning
            for option in _FOREIGN_OPTIONS:
                if option in vars(cls) and not is_own_attribute(cls, option):
                    yield FOREIGN, f"Job {name} has {option}={safe_repr(get_declared(cls, option))}."
            continue
        for option in (option for option in options if option.name in vars(cls)):
            value = get_declared(cls, option.name)
            fits = "_decorated" in vars(cls) and (value is True or (option.accepts(value) and option.is_used(value)))
            if is_harness_object(value) or (fits and not is_own_attribute(cls, option.name)):
                yield f"The plain task {name} has {option.name}=."


@check(
    "`harness_track_swallowed`",
    Diagnosis(
        Severity.warning,
        means="The setting applies only to tracked tasks. If this job logs an error and returns, nothing records it.",
        do="Let the job raise its errors, then exclude it from the setting with a pattern that starts with `!`.",
    ),
    start=AtStartup.logs,
)
def swallowed_errors(facts: Facts) -> Iterator[Observation]:
    for name, task in sorted(facts.harness.app.tasks.items()):
        if is_job(task) and matches(name, (*facts.settings.track_swallowed, "!harness.*")):
            yield f"harness_track_swallowed selects {name}, which is a job."


@check(
    "`consumer=` of a job, task names",
    Diagnosis(
        Severity.broken,
        means="The jobs share fences, so an ID used for one job counts as a duplicate for the other.",
        do="Give each job its own consumer=. Reuse a name only for a renamed job.",
    ),
)
def same_consumer(facts: Facts) -> Iterator[Observation]:
    by_consumer = defaultdict(list)
    for task in facts.jobs():
        by_consumer[task.spec.consumer].append(task.name)
    for consumer, names in sorted(by_consumer.items()):
        if len(names) > 1:
            yield f"The jobs {' and '.join(names)} share the consumer {consumer!r}."


@check(
    "a job's `Request` and `Strategy`, and tasks that wrap a job",
    Diagnosis(
        Severity.broken,
        means="Messages are acknowledged without proof that their outcome is committed.",
        do="Remove the override, or the decorator above @harness.job. A request class of your own must be derived from "
        "harness.worker.request.JobRequest.",
    ),
    EXTERNAL := Diagnosis(
        Severity.warning,
        means="If an external job's process dies, its outcome_unknown dead letter is delayed until the claim "
        "expires. The call is not repeated.",
        do="Derive the request class from harness.worker.request.ExternalRequest.",
    ),
)
def job_classes(facts: Facts) -> Iterator[Observation]:
    for name, task in sorted(facts.harness.app.tasks.items()):
        if isinstance(inner := inspect.getattr_static(type(task), "__wrapped__", None), staticmethod):
            inner = inner.__func__
        if is_job(type(inner)) and not is_job(task):
            yield f"The task {name} wraps the job {inner.name}, and runs its handler without a fence."
    for task in facts.jobs():
        request = symbol_by_name(task.Request)
        if not issubclass(request, JobRequest):
            yield f"Job {task.name} has the request class {task.Request}."
        if task.effects == "external" and task.spec.atomic and not issubclass(request, ExternalRequest):
            yield EXTERNAL, f"Job {task.name} has the request class {task.Request}."
        if symbol_by_name(task.Strategy) is not job_strategy:
            yield f"Job {task.name} has the strategy {task.Strategy}."


@check(
    "`session: Session` of a job, `effects=`",
    Diagnosis(
        Severity.warning,
        means="A write through the job's own SQLAlchemy engine or Django connection fails the job. One through the "
        "driver is not rolled back on failure, and repeats on the next attempt.",
        do="Pass sessions= or database= to Harness(), or write through a `session: Session` parameter. Otherwise "
        'declare effects="external" if the job calls another system, or effects="none" if it is safe to repeat.',
    ),
    start=AtStartup.logs,
)
def unprotected_writes(facts: Facts) -> Iterator[Observation]:
    if facts.settings.database is not None or facts.settings.sessions is not None:
        return  # the application's own ORM writes in the job's transaction
    without = [
        task.name
        for task in facts.jobs()
        if task.effects == "database"
        and task.spec.atomic
        and "session" not in task.signature_of_handler.injected.values()
    ]
    if without:
        yield f"{'This job takes' if len(without) == 1 else 'These jobs take'} no Session: {', '.join(without)}."


@check(
    "`acks_late`, `reject_on_worker_lost` of a job",
    Diagnosis(
        Severity.corrected,
        means="Both options are always on for jobs, because an early acknowledgement could lose the message.",
        do="Remove the option.",
    ),
    start=AtStartup.corrects,
)
def acks_late(facts: Facts) -> Iterator[Observation]:
    for task in facts.jobs():
        off = [name for name in ("acks_late", "reject_on_worker_lost") if not getattr(task, name)]
        if off:
            yield f"Job {task.name} is defined with {' and '.join(f'{name}=False' for name in off)}."


def acknowledge_late(facts: Facts) -> None:
    """Enable late acknowledgement on every job."""
    for task in facts.jobs():
        type(task).acks_late = type(task).reject_on_worker_lost = True


@check(
    "`task_acks_on_failure_or_timeout`, `task_acks_on_failure`, `task_acks_on_timeout`",
    Diagnosis(
        Severity.corrected,
        means="These settings have no effect on jobs. The message of a job is acknowledged when its outcome is "
        "committed.",
        do="No change is needed. They still apply to plain tasks.",
    ),
    start=AtStartup.skipped,
)
def acks_on_failure(facts: Facts) -> Iterator[Observation]:
    names = ("acks_on_failure_or_timeout", "acks_on_failure", "acks_on_timeout")
    changed = [f"task_{name}" for name in names if facts.conf.get(f"task_{name}") != DEFAULTS.get(f"task_{name}")]
    for name in changed:
        yield f"{name} is {facts.conf.get(name)!r}."
    for task in facts.jobs():
        off = [name for name in names if getattr(task, name, None) is False]
        if off and not changed:
            yield f"Job {task.name} has {off[0]}=False."


@check(
    "`task_always_eager`",
    Diagnosis(
        Severity.broken,
        means="Jobs run in the sending process, without retries or dead letters.",
        do="Set it in tests only.",
    ),
)
def always_eager(facts: Facts) -> Iterator[Observation]:
    if facts.conf.task_always_eager:
        yield "task_always_eager is on."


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
