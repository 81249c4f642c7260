"""Write the names of the sender's open transactions into the options of `Celery.send_task`."""

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import kombu
from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

from harness.brokers.messages import SENT_IN
from harness.core.senders import MAX_NAMES, parse_names
from harness.jobs.send.senders import in_django, in_sqlalchemy
from harness.jobs.send.senders.transaction import SenderAborted, SenderTransaction
from harness.jobs.send.sending import is_sent_apart
from harness.runtime import Runtime, is_job
lazy from harness.jobs.send.senders.naming import find_name  # a sender without a transaction needs none

log = logging.getLogger("harness")

#: The options that hold the signatures which a worker sends later.
_LATER_STEPS = ("chain", "chord", "link", "link_error")
#: The arguments of a canvas that hold its members.
_MEMBERS = ("tasks", "header", "body")
#: Without native chords, this task gets the ID of the header and the body.
_UNLOCK = "celery.chord_unlock"

type Sends = list[tuple[SenderTransaction, int]]


def list_transactions() -> list[SenderTransaction]:
    """Return the caller's open transactions."""
    found = [*in_sqlalchemy.list_transactions()]
    with best_effort():  # a backend may have a driver that we do not know
        found += in_django.list_transactions()
    return found


@contextmanager
def best_effort() -> Iterator[None]:
    """Let a send or a wait continue after a harmless error. The job runs as it would on Celery."""
    try:
        yield
    except SoftTimeLimitExceeded, SenderAborted:
        raise
    except Exception as error:
        log.debug("Could not ask about the sender's transaction: %r", error)


def name_senders(app: Celery, name: str, args: list[Any], options: dict[str, Any]) -> Sends:
    """Edit the `args` and `options` of a send, so that its first job names the caller's open transactions.

    Returns:
        Each of those transactions, and the number of this send in it.
    """
    if not isinstance(producer := options.get("producer"), kombu.Producer | None):  # it is stored, as by `enqueue`
        return []
    if not (transactions := list_transactions()):
        return []
    tasks = app.tasks if app.autofinalize else app._tasks
    group_id, body = args[0] if name == _UNLOCK and args else (options.get("group_id"), None)
    later = {key: options[key] for key in _LATER_STEPS if options.get(key)}
    is_first = is_job(tasks.get(name))
    if not (is_first or _has_job(tasks, [body, *later.values()])):
        return []
    named = _keep_named(app, transactions, may_connect=producer is None)
    sends = [(sender, sender.count_send(group_id)) for sender in named]
    if names := [sender.name.format(send) for sender, send in sends if sender.name]:
        if is_first:
            options["headers"] = _add_names(options.get("headers"), names)
        elif body is not None:
            args[0] = (group_id, _name_in(tasks, body, names))
        else:  # a plain task does not wait, but the jobs that follow it do
            options |= {key: _name_in(tasks, steps, names) for key, steps in later.items()}
    return sends


def list_later_ids(options: Mapping[str, Any]) -> Iterator[str]:
    """Yield the IDs that the steps after a send already have. A sender may wait for one of them by its ID alone."""
    return _list_ids([options.get(key) for key in _LATER_STEPS])


def _keep_named(app: Celery, transactions: list[SenderTransaction], *, may_connect: bool) -> list[SenderTransaction]:
    """Return the transactions that have written. A caller that holds a producer must not wait for a connection too."""
    named = []
    for sender in transactions[-MAX_NAMES:]:
        with best_effort():
            harness = Runtime.of(app)
            is_wanted = is_sent_apart(harness) and harness.settings.sender_wait
            if is_wanted and harness.database.test_connection is None:
                named += [sender] if find_name(harness, sender, may_connect=may_connect) else []
    return named


def _add_names(headers: Mapping[str, Any] | None, names: list[str]) -> dict[str, Any]:
    headers = headers or {}
    return {**headers, SENT_IN: ",".join([*names, *parse_names(headers.get(SENT_IN))][:MAX_NAMES])}


def _list_parts(step: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the options and the keyword arguments of a signature that hold other signatures."""
    options = step.get("options") or {}
    kwargs = step["kwargs"] if step.get("subtask_type") else {}
    return (
        {key: options[key] for key in _LATER_STEPS if options.get(key)},
        {key: kwargs[key] for key in _MEMBERS if kwargs.get(key)},
    )


def _has_job(tasks: Mapping[str, Any], step: Any) -> bool:
    if not isinstance(step, Mapping):
        return any(_has_job(tasks, each) for each in step or ())
    options, members = _list_parts(step)
    return is_job(tasks.get(step["task"])) or _has_job(tasks, [*options.values(), *members.values()])


def _list_ids(step: Any) -> Iterator[str]:
    if isinstance(step, Mapping):
        if task_id := (step.get("options") or {}).get("task_id"):
            yield task_id
        options, members = _list_parts(step)
        yield from _list_ids([*options.values(), *members.values()])
    elif isinstance(step, list | tuple):
        for each in step:
            yield from _list_ids(each)


def _name_in(tasks: Mapping[str, Any], step: Any, names: list[str]) -> Any:
    """Return a copy of a signature, or of a list of them, in which each job has the header."""
    if not isinstance(step, Mapping):
        return [_name_in(tasks, each, names) for each in step]
    options, members = ({key: _name_in(tasks, part, names) for key, part in each.items()} for each in _list_parts(step))
    options = {**(step.get("options") or {}), **options}
    if is_job(tasks.get(step["task"])):
        options["headers"] = _add_names(options.get("headers"), names)
    return {**step, "options": options} | ({"kwargs": {**step["kwargs"], **members}} if members else {})
