"""Read from a dead letter's message the arguments that its `payload` has had to leave out."""

from dataclasses import replace
from typing import Any

from sqlalchemy.orm import Session

from harness.brokers.messages import decode_payload
from harness.core.message import Message, jsonable
from harness.jobs.masking import Masker, get_signature
from harness.ops.access.scope import Scope
from harness.runtime import is_job
from harness.store.dead_letter_search import Argument, Filter
from harness.store.dead_letters import DeadLetter


def search_messages(scope: Scope, session: Session, which: Filter) -> Filter:
    """Complete a filter's arguments with the matches that only the messages show. They are read one at a time."""
    others = replace(which, arguments=(), error=None, tenants=scope.tenants)
    return replace(which, arguments=tuple(_complete(scope, session, others, each) for each in which.arguments))


def _complete(scope: Scope, session: Session, others: Filter, argument: Argument) -> Argument:
    if argument.in_messages is not None:
        return argument
    letters = scope.store.dead_letters
    plain = _locate_in_plain_tasks(scope, argument.name)
    positions = [(task, position) for task, position in plain.items() if position is not None]
    argument = replace(argument, positions=(*argument.positions, *positions))
    abbreviated = letters.search.find_abbreviated(session, scope.service, others, argument)
    found = {}
    for letter_id in {*abbreviated, *letters.search.find_undecoded(session, scope.service, others, [*plain])}:
        letter = letters.get(session, scope.service, letter_id)
        if letter is None or (call := _decode(letter.message)) is None:
            continue
        if (reduced := _keep_match(call, letter.task, argument)) is not None:
            masker = Masker(scope.harness, letter.task, reduced, letter.message.headers)
            found[letter_id] = masker.hides(argument.value)
    return replace(argument, in_messages=found)


def _locate_in_plain_tasks(scope: Scope, name: str) -> dict[str, int | None]:
    """Map each plain task that has this parameter to its position, or to None if it is passed only by name."""
    places = {}
    for task_name, task in scope.harness.app.tasks.items():
        if not (is_job(task) or task_name.startswith("celery.")):
            parameters = get_signature(scope.harness, task_name).parameters
            if (found := parameters.get(name)) is not None:
                places[task_name] = [*parameters].index(name) if found.kind <= found.POSITIONAL_OR_KEYWORD else None
    return places


def _keep_match(call: dict[str, Any], task: str, argument: Argument) -> Any:
    """Return the view of a call that has the searched value in it, or None if the call does not match."""
    position = dict(argument.positions).get(task)
    key: Any
    if argument.name in call["kwargs"]:
        place, key = "kwargs", argument.name
    elif position is not None and position < len(call["args"]):
        place, key = "args", position
    else:
        return None
    if not _contains(call[place][key], argument.value):
        return None
    view: Any = {"args": [*map(jsonable, call["args"])]}
    view["kwargs"] = {name: jsonable(value) for name, value in call["kwargs"].items()}
    view[place][key] = argument.value
    return view


def _contains(value: Any, wanted: Any) -> bool:
    """Compare like PostgreSQL's `@>`."""
    if isinstance(wanted, dict):
        return isinstance(value, dict) and all(key in value and _contains(value[key], wanted[key]) for key in wanted)
    if isinstance(wanted, list):
        return isinstance(value, list) and all(any(_contains(item, part) for item in value) for part in wanted)
    if isinstance(value, dict | list) or isinstance(value, bool) != isinstance(wanted, bool):
        return False
    return bool(value == wanted or jsonable(value) == wanted)


def with_every_argument(letter: DeadLetter) -> DeadLetter:
    """Return a copy for display, if a large argument has pushed later ones out of the stored `payload`."""
    view = letter.payload
    if not (isinstance(view, dict) and "args" in view):
        return letter
    kwargs = view.get("kwargs")
    is_whole = isinstance(kwargs, dict) and not any(key.endswith("…") or kwargs[key] == "…" for key in kwargs)
    call = None if is_whole else _decode(letter.message)
    return letter if call is None else replace(letter, payload=jsonable(call))


def _decode(message: Message) -> dict[str, Any] | None:
    try:
        args, kwargs, _ = decode_payload(message, {"application/json"})  # any other deserializer could be pickle
        return {"args": list(args), "kwargs": dict(kwargs)}
    except Exception:
        return None
