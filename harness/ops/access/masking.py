"""Mask the stored records that operators see: dead letters, inbox rows and audit entries."""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from importlib import import_module
from typing import Any

from harness.arguments.reprs import with_reprs
from harness.core.errors import ConfigError
from harness.core.forks import PerProcess
from harness.jobs.masking import Masker, without_values
from harness.runtime import Runtime
from harness.store.audit import PART_OF, Action
from harness.store.dead_letters import DeadLetter
from harness.store.inbox import InboxRow

_django_lock = PerProcess(threading.RLock)
#: The details of audit entries that say which action was taken, and nothing about a job.
_ACTION_DETAILS: dict[str, tuple[str, ...]] = {Action.bulk: ("act", "action"), Action.muted: ("seconds",)}


def import_task_modules(harness: Runtime) -> None:
    """Import the tasks, whose type hints determine what is masked. A web process may not have loaded them."""
    try:
        with _keeping_django_setup():
            harness.app.loader.import_default_modules()
    except Exception as error:
        raise ConfigError(f"Cannot import the app's tasks, so secrets cannot be masked: {error!r}") from error


@contextmanager
def _keeping_django_setup() -> Iterator[None]:
    """Keep Celery's second `django.setup()` from disabling loggers, removing handlers and resetting the URL prefix."""
    apps = getattr(sys.modules.get("django.apps"), "apps", None)
    if apps is None or not apps.ready:
        yield
        return
    settings = sys.modules["django.conf"].settings
    urls = import_module("django.urls")
    with _django_lock.get():
        prefix = urls.get_script_prefix()
        logging_config = settings.LOGGING_CONFIG
        settings.LOGGING_CONFIG = None
        try:
            yield
        finally:
            settings.LOGGING_CONFIG = logging_config
            urls.set_script_prefix(prefix)


def mask_dead_letter(harness: Runtime, letter: DeadLetter) -> DeadLetter:
    """Return a copy for display. It must never be replayed or stored."""
    masker = Masker(harness, letter.task, letter.payload, letter.message.headers, letter.message.content_type)
    return replace(
        letter,
        payload=masker.arguments,
        message=masker.message(letter.message),
        error_message=masker.scrub(letter.error_message),
        traceback=masker.scrub(letter.traceback),
        failures=[masker.failure(each) for each in letter.failures],
    )


def unmasked_dead_letter(letter: DeadLetter) -> DeadLetter:
    """Return a copy for display that keeps its secrets."""
    return replace(letter, payload=with_reprs(letter.payload, letter.message.headers))


def mask_inbox_row(harness: Runtime, row: InboxRow) -> InboxRow:
    """Return a copy for display. It must never be sent or stored."""
    masker = Masker.for_message(harness, row.task, row.message)
    return replace(row, message=masker.message(row.message), failures=[masker.failure(each) for each in row.failures])


def without_payload(letter: DeadLetter) -> DeadLetter:
    """Return a copy without arguments or message content, which can be listed without an audit entry."""
    return replace(letter, payload=None, message=replace(letter.message, body=b"", headers={}, properties={}))


def mask_audit_entry(entry: dict[str, Any]) -> dict[str, Any]:
    """Mask the arguments that earlier releases stored in `edited` entries."""
    details = entry["details"]
    if entry["action"] != "edited":
        return entry
    return entry | {"details": details | {name: without_values(details.get(name)) for name in ("before", "after")}}


def present_audit_entry(entry: dict[str, Any], readable: bool) -> dict[str, Any]:
    """Return an audit entry for display. Unless payloads are `readable`, it says only which action was taken."""
    if readable:
        return mask_audit_entry(entry)
    kept = (PART_OF, *_ACTION_DETAILS.get(entry["action"], ()))
    details = {name: value for name, value in entry["details"].items() if name in kept}
    return entry | {"job_id": None, "details": details}
