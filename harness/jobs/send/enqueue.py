"""`harness.enqueue`: a job that is sent if, and only if, the caller's transaction commits."""

from operator import itemgetter
from typing import Any

from celery import Task
from celery.canvas import Signature

from harness.arguments.message import Message, digest
from harness.brokers.messages import decode_arguments
from harness.core.errors import UsageError
from harness.core.failpoints import failpoint
from harness.core.text import with_app
from harness.jobs.options.option import warn_once
from harness.jobs.send.caller import is_async, run_async, run_steps
from harness.jobs.send.enqueue_canvas import build_canvas_entries
from harness.jobs.send.entry import (
    NO_OPTIONS,
    OPTIONS,
    EnqueueOptions,
    build_call_entry,
    build_signature_entry,
    reject_arguments,
)
from harness.jobs.send.sending import job_transaction, note_deferred_send
from harness.runtime import Runtime
from harness.store.enqueue import Enqueued, Entry, Steps, insert_jobs
from harness.transaction.misuse.other_connection import allow_enqueue

_NEEDS_WORKER = (
    "task_always_eager does not apply to harness.enqueue(), which only writes the job's row. The job runs when a "
    "worker does. In a test, call harness_jobs.drain(). In development, run: celery -A yourapp harness dev"
)


def enqueue(harness: Runtime, /, *args: Any, **kwargs: Any) -> Any:
    """Implement `Harness.enqueue`."""
    if args and isinstance(args[0], Signature | Task):
        args = (get_default_session(harness, "enqueue(session, job, …)"), *args)
    if len(args) < 2:
        raise TypeError("enqueue() requires a session and a job as positional arguments.")
    session, job, *positional = args
    options = {name: value for name, value in kwargs.items() if name in OPTIONS}
    arguments = {name: value for name, value in kwargs.items() if name not in options}
    if not isinstance(job, Signature):
        steps = _steps(harness, [build_call_entry(harness.app, job, positional, arguments, options)])
    else:
        reject_arguments(positional, arguments)
        if type(job) is Signature:
            steps = _steps(harness, [build_signature_entry(harness.app, job, EnqueueOptions(**options))])
        else:
            result_id, jobs, others = build_canvas_entries(harness, job, EnqueueOptions(**options))
            steps = _canvas_steps(harness, options.get("job_id") or result_id, jobs, others)
    if is_async(session):
        return run_async(harness, session, steps, "enqueue", itemgetter(0))
    with allow_enqueue(has_own_ids=options.get("job_id") is not None or _has_own_id(job)):
        return _run(harness, session, steps)[0]


def enqueue_many(harness: Runtime, session: Any, calls: Any) -> Any:
    """Implement `Harness.enqueue_many`."""
    if calls is None:
        session, calls = get_default_session(harness, "enqueue_many(session, calls)"), session
    entries = []
    has_own_ids = True
    for call in calls:
        if not isinstance(call, Signature):
            raise UsageError(f"{call!r} is not a signature. Write harness.enqueue_many(session, [job.s(…), …]).")
        has_own_ids &= _has_own_id(call)
        entries.append(build_signature_entry(harness.app, call, NO_OPTIONS))
    if is_async(session):
        return run_async(harness, session, _steps(harness, entries), "enqueue_many", list)
    with allow_enqueue(has_own_ids=has_own_ids):
        return _run(harness, session, _steps(harness, entries))


def _has_own_id(call: object) -> bool:
    return type(call) is Signature and any(call.options.get(name) is not None for name in ("task_id", "job_id"))


def get_default_session(harness: Runtime, usage: str) -> Any:
    """Return the running job's session, or else Django's connection. `usage` is the call for the error to suggest."""
    if (transaction := job_transaction(harness)) is not None:
        return transaction.inject() if transaction.is_async else transaction.session
    if harness.settings.database is None:
        raise UsageError(f'A session is required outside a job, unless database="django": harness.{usage}.')
    from django.db import connections

    return connections[harness.settings.django_alias or "default"]


def _run(harness: Runtime, session: Any, steps: Steps) -> list[Enqueued]:
    failpoint("before_enqueue")
    results = run_steps(harness, session, steps)
    failpoint("after_enqueue")
    return results


def _steps(harness: Runtime, entries: list[Entry]) -> Steps:
    if harness.app.conf.task_always_eager:
        warn_once(with_app(_NEEDS_WORKER))
    note_deferred_send(harness, (entry.key.job_id for entry in entries))

    def read(message: Message) -> bytes:
        return digest(*decode_arguments(harness.app, message))

    def same(entry: Entry, stored: bytes) -> bool:
        return harness.store.forms.is_same(entry.arrival.task, entry.arrival.message, stored)

    return insert_jobs(harness.store.enqueueing, harness.settings.service, entries, read, same)


def _canvas_steps(harness: Runtime, result_id: str, jobs: list[Entry], others: list[Entry]) -> Steps:
    results = yield from _steps(harness, jobs)
    for entry in others:
        yield harness.store.enqueueing.insert_new(entry)
    if results and not others and not any(result.is_new for result in results):
        return [Enqueued(result_id, results[0].state)]
    return [Enqueued(result_id)]
