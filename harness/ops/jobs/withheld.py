"""Tell when a search names an argument that the history does not record, and which setting would."""

import json
from contextlib import suppress
from typing import Any

from harness.arguments.message import Message
from harness.arguments.redaction import MASK
from harness.core.task_names import matches
from harness.features.history.describe import Describer
from harness.features.history.identifiers import Identifiers
from harness.features.history.search import Search, Term
from harness.jobs.masking import get_signature
from harness.runtime import Runtime


def explain_withheld(harness: Runtime, words: str) -> str:
    """Return why a `name=value` among the words cannot be found, or an empty string."""
    tracked = {name for name in harness.app.tasks if matches(name, harness.settings.track)}
    tasks = sorted(name for name in {*tracked, *harness.jobs()} if not name.startswith(("celery.", "harness.")))
    for term in Search.parse(words).parts:
        parameter = (term.name or "").partition(".")[0]
        owners = [task for task in tasks if parameter in get_signature(harness, task).parameters]
        if reason := next(filter(None, (_explain(harness, task, term) for task in owners)), ""):
            return reason
    return ""


def _explain(harness: Runtime, task: str, term: Term) -> str:
    """Describe a call with the searched value as a worker would, and see whether the search finds that record."""
    path = (term.name or "").split(".")
    value: Any = min(term.texts, key=len)
    with suppress(ValueError, RecursionError):
        value = json.loads(value)
    kwargs = value
    for name in reversed(path):
        kwargs = {name: kwargs}
    message = Message(json.dumps([[], kwargs, {}]).encode(), "application/json", "utf-8", {"task": task}, {}, "")
    recorded = Describer(harness).show_arguments(task, message)
    if term.matches(recorded):
        return ""
    if recorded is None:
        return f"The history records no arguments of {task}, because history_no_arguments selects it."
    if MASK in json.dumps(recorded, ensure_ascii=False):
        return f"The history masks {term.name} as a secret, so it cannot be searched."
    if matches(path[-1], [each[1:] for each in harness.settings.history_identifiers if each.startswith("!")]):
        return f"The history does not record {term.name}, because history_identifiers excludes it."
    is_identifier = Identifiers([path[-1]]).reduce(path[-1], value) == value
    setting = f"history_identifiers={json.dumps(path[-1:])}" if is_identifier else f'history_arguments=["{task}"]'
    return f"The history does not record {term.name}. To find later runs by it, pass {setting} to Harness()."
