"""Build the rows for an enqueued chain, group or chord: the messages that `apply_async` would publish first."""

from collections.abc import Iterator
from typing import Any

from celery.canvas import Signature, _chain, _chord, group

from harness.brokers.capture import Captured
from harness.brokers.messages import ORDERING_KEY, TENANT, decode_arguments
from harness.canvas.later_steps import copy_canvas
from harness.core.errors import UsageError
from harness.jobs.send.entry import EnqueueOptions, resolve_expiry
from harness.jobs.send.sending import build_job_entry, build_outbox_entry, redirect
from harness.runtime import Runtime, is_job
from harness.store.enqueue import Entry


def build_canvas_entries(
    harness: Runtime, canvas: Signature, options: EnqueueOptions
) -> tuple[str, list[Entry], list[Entry]]:
    """Return the ID of the canvas's result, the rows of its first jobs, and the outbox rows of its other first tasks.

    Raises InvalidPayload or UsageError.
    """
    app = harness.app
    if app.conf.task_always_eager:
        raise UsageError("A chain, group or chord cannot be enqueued with task_always_eager, which would run it now.")
    canvas = copy_canvas(app, canvas)
    _apply_options(canvas, options)
    messages: list[Captured] = []
    with redirect(harness, messages.append):
        result = canvas.apply_async()
    jobs = []
    others = []
    for captured in messages:
        task = app.tasks.get(captured.task)
        if is_job(task):
            task.spec.signature.validate(*decode_arguments(app, captured.message))
        if entry := build_job_entry(harness, captured):
            jobs.append(entry)
        elif captured.task is not None:
            others.append(build_outbox_entry(harness, captured))
    if result is None:
        raise UsageError("An empty chain cannot be enqueued.")
    return result.id, jobs, others


def _apply_options(canvas: Signature, options: EnqueueOptions) -> None:
    """Set `tenant` and `priority` on every task, and the other options on the tasks that run first."""
    for task in _tasks(canvas, first_only=False):
        _set(task, {TENANT: options.tenant}, priority=options.priority)
    first = list(_tasks(canvas, first_only=True))
    for index, task in enumerate(first):
        if (options.job_id or options.ordering_key) and not is_job(task.app.tasks.get(task.task)):
            raise UsageError(f"job_id and ordering_key require a canvas that starts with jobs, got {task.task!r}.")
        job_id = f"{options.job_id}:{index}" if options.job_id and len(first) > 1 else options.job_id
        times = {"countdown": options.delay, "eta": options.eta, "expires": resolve_expiry(options)}
        _set(task, {ORDERING_KEY: options.ordering_key}, task_id=job_id, **times)


def _set(task: Signature, headers: dict[str, str | None], **options: Any) -> None:
    if any(headers.values()):
        options["headers"] = {**(task.options.get("headers") or {}), **headers}
    task.set(**{name: value for name, value in options.items() if value is not None})


def _tasks(canvas: Any, *, first_only: bool) -> Iterator[Signature]:
    if not isinstance(canvas, _chain | _chord | group):
        yield canvas
        return
    parts = canvas.tasks if isinstance(canvas.tasks, list) else [canvas.tasks]
    if first_only and isinstance(canvas, _chain):
        parts = parts[:1]
    elif not first_only and isinstance(canvas, _chord) and canvas.body:
        parts = [*parts, canvas.body]
    for part in parts:
        yield from _tasks(part, first_only=first_only)
