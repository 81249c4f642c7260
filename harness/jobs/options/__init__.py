"""The core's job options, and the functions that read and check all options (see `harness.options`)."""

import inspect
import textwrap
from collections.abc import Iterable, Mapping
from typing import Any

from celery import Task

from harness.arguments.validation import Signature
from harness.core.callables import requiring_value
from harness.core.errors import UsageError
from harness.delivery.types import JobSpec
from harness.jobs.options.commits import ATOMIC, DEFER_COMMITS, SEND_ON_COMMIT, TOGETHER
from harness.jobs.options.delivery import (
    CONSUMER,
    INJECT_INTO_CALL,
    MAX_IN_FLIGHT,
    ON_CONFLICT,
    ON_DEAD,
    ON_EXPIRED,
    REMEMBER,
    SOFT_TIME_LIMIT,
    TIME_LIMIT,
    VALIDATE,
)
from harness.jobs.options.effects import CLAIM_MARGIN, EFFECTS, UNKNOWN
from harness.jobs.options.lock import LOCK
from harness.jobs.options.option import Definition, Option
from harness.jobs.options.retries import CAN_REPLAY, MAX_AGE, MAX_REPLAYS, PERMANENT, POLICY, RETRY
from harness.jobs.transactions import build_spec_fields
from harness.runtime import JobBase, Runtime

#: In the order of the reference and of their checks.
CORE_OPTIONS: tuple[Option, ...] = (
    ATOMIC,
    CONSUMER,
    REMEMBER,
    VALIDATE,
    POLICY,
    PERMANENT,
    RETRY,
    TIME_LIMIT,
    SOFT_TIME_LIMIT,
    EFFECTS,
    CLAIM_MARGIN,
    UNKNOWN,
    CAN_REPLAY,
    MAX_REPLAYS,
    MAX_AGE,
    ON_EXPIRED,
    ON_CONFLICT,
    ON_DEAD,
    MAX_IN_FLIGHT,
    LOCK,
    DEFER_COMMITS,
    SEND_ON_COMMIT,
    INJECT_INTO_CALL,
    TOGETHER,
)


def declare_options[Root: type](root: Root) -> Root:
    """Decorate `JobTask` with the default of each of the core's options."""
    for option in CORE_OPTIONS:
        option.declare(root)
    return root


def document_options(root: type, options: Iterable[Option]) -> None:
    """Append the options' descriptions to the docstring of `JobTask`."""
    entries = [textwrap.fill(f"- `{option.name}`: {option.doc}", 116, subsequent_indent="  ") for option in options]
    root.__doc__ = "\n".join((inspect.cleandoc(root.__doc__ or ""), "", *entries))


def read_options(job: Task | type[Task]) -> dict[str, Any]:
    """Return the value of each option of a job or its class. Raises `UsageError` for an invalid one."""
    return {option.name: option.read(job) for option in Runtime.get_job_options()}


def check_options(job: type[Task], signature: Signature, values: Mapping[str, Any]) -> None:
    """Raise a `HarnessError` for options that do not suit the handler, the configuration or each other."""
    definition = Definition(job, signature, values)
    for option in Runtime.get_job_options():
        if option.check is not None:
            option.check(values[option.name], definition)
    used = {option.name: option for option in Runtime.get_job_options() if option.is_used(values[option.name])}
    for option in used.values():
        if definition.shares_transaction and not option.shares_transaction:
            advice = option.conflicts.get("together", "Remove one of them.")
            raise UsageError(f"{job.name}: {option.name}= cannot be combined with together= or Batch. {advice}")
        for other, advice in option.conflicts.items():
            if other in used:
                raise UsageError(
                    f"{job.name}: {option.name}= cannot be combined with {other}={values[other]!r}. {advice}"
                )


def build_spec(task: JobBase) -> JobSpec:
    """Build a job's spec from its options and the app's settings."""
    settings = task.harness.settings
    definition = Definition(task, task.signature_of_handler, read_options(task))
    fields = build_spec_fields(task)
    for option in Runtime.get_job_options():
        for name, value in option.build_fields(definition).items():
            fields[name] = (*fields.get(name, ()), *value) if name == "steps" else value
    return JobSpec(
        service=settings.service,
        task=task.name,
        signature=definition.signature,
        queue_policies=settings.policies,
        on_begin=settings.on_begin and requiring_value(settings.on_begin, "harness_on_begin"),
        **fields,
    )


def check_send(task: JobBase, options: Mapping[str, Any]) -> None:
    """Raise UsageError for options of a message that the job's own options rule out."""
    for option in task._options_in_use:
        if option.check_send is not None:
            option.check_send(task.name, options)
