"""Read from a dead letter's message the arguments that its `payload` has had to leave out."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import batched
from typing import Any

from sqlalchemy.orm import Session

from harness.arguments.message import Message, jsonable
from harness.arguments.reprs import with_reprs
from harness.brokers.messages import decode_payload
from harness.jobs.masking import Masker, get_signature, is_call, may_be_encrypted
from harness.ops.access.scope import Scope
from harness.runtime import is_job
from harness.store.dead_letter_search import Argument, Filter, Summary
from harness.store.dead_letters import DeadLetter

#: The content types whose decoding runs no code.
_SAFE_TYPES = frozenset({"application/json", "application/x-msgpack"})
#: The summaries that are in memory at a time.
BATCH = 100


def search_messages(scope: Scope, session: Session, which: Filter, *, reveal: bool = False) -> Filter:
    """Complete a filter's arguments with the matches that only the messages show. They are read one at a time.

    The arguments of an unknown task are masked, so only `reveal` says that one of them has the value by position.
    """
    others = replace(which, arguments=(), error=None, tenants=scope.tenants)
    return replace(which, arguments=tuple(_complete(scope, session, others, each, reveal) for each in which.arguments))


def _complete(scope: Scope, session: Session, others: Filter, argument: Argument, reveal: bool) -> Argument:
    if argument.in_messages is not None:
        return argument
    search = scope.store.dead_letters.search
    plain = _locate_in_plain_tasks(scope, argument.name)
    argument = replace(argument, positions=(*argument.positions, *plain))
    known_tasks = [*scope.harness.app.tasks] if reveal else None
    ids = search.find_undecided(session, scope.service, others, argument, known_tasks)
    found = {}
    unsearched = []
    for letter in load_summaries(scope, session, ids):
        call = _read_call(scope, session, letter) or _read_reprs(letter, argument)
        if call is None:
            if _may_take(scope, letter.task, argument.name):
                unsearched.append(letter.id)
        elif (reduced := _keep_match(call, letter.task, argument)) is not None:
            found[letter.id] = Masker(scope.harness, letter.task, reduced, letter.headers).hides(argument.value)
        elif reveal and _is_unnamed(scope, letter, call, argument):
            scope.audit_list(session, "dead_letter_ids", [(letter.tenant, letter.id)], reveal=True)
            unsearched.append(letter.id)
    return replace(argument, in_messages=found, unsearched=tuple(unsearched))


def load_summaries(scope: Scope, session: Session, ids: list[int]) -> Iterator[Summary]:
    """Yield the summaries of these dead letters, a batch at a time."""
    for batch in batched(ids, BATCH, strict=False):
        yield from scope.summaries(session, Filter(ids=batch), limit=None)


def _read_call(scope: Scope, session: Session, summary: Summary) -> dict[str, Any] | None:
    if summary.content_type not in _SAFE_TYPES:
        return None
    letter = scope.store.dead_letters.get(session, scope.service, summary.id)
    return None if letter is None else _decode(letter.message)


def _read_reprs(letter: Summary, argument: Argument) -> dict[str, Any] | None:
    """Return the call as a pickled message's reprs describe it, if they spell out the argument."""
    call = with_reprs(letter.arguments, letter.headers)
    if not is_call(call) or may_be_encrypted(letter.arguments, letter.headers, letter.content_type):
        return None
    if (location := _locate(call, letter.task, argument)) is None:
        return None
    place, key = location
    value = call[place][key]
    if type(value) is not type(argument.value) or isinstance(value, dict | list):
        return None
    is_abbreviated = isinstance(value, str) and ("..." in value or "…" in value or "***" in value)
    return None if is_abbreviated else dict(call)


def _may_take(scope: Scope, task: str, name: str) -> bool:
    """Return whether a task's messages can have this argument."""
    parameters = get_signature(scope.harness, task).parameters
    takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
    return name in parameters or takes_any or task not in scope.harness.app.tasks


def _is_unnamed(scope: Scope, letter: Summary, call: dict[str, Any], argument: Argument) -> bool:
    """Return whether the value is a positional argument of a task whose parameters are unknown."""
    if letter.task in scope.harness.app.tasks or argument.name in call["kwargs"]:
        return False
    return any(_contains(each, argument.value) for each in call["args"])


def _locate_in_plain_tasks(scope: Scope, name: str) -> Iterator[tuple[str, int]]:
    """Yield each plain task that can take this parameter by position, with that position."""
    for task_name, task in scope.harness.app.tasks.items():
        if not (is_job(task) or task_name.startswith("celery.")):
            parameters = get_signature(scope.harness, task_name).parameters
            if (found := parameters.get(name)) is not None and found.kind <= found.POSITIONAL_OR_KEYWORD:
                yield task_name, [*parameters].index(name)


def _locate(call: dict[str, Any], task: str, argument: Argument) -> tuple[str, Any] | None:
    """Return the part of a call that has the argument, and its name or position there."""
    if argument.name in call["kwargs"]:
        return "kwargs", argument.name
    position = dict(argument.positions).get(task)
    return ("args", position) if position is not None and position < len(call["args"]) else None


def _keep_match(call: dict[str, Any], task: str, argument: Argument) -> Any:
    """Return the view of a call that has the searched value in it, or None if the call does not match."""
    if (location := _locate(call, task, argument)) is None:
        return None
    place, key = location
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
    if not (isinstance(view, dict) and ("args" in view or isinstance(view.get("body"), str))):
        return letter
    kwargs = view.get("kwargs")
    is_whole = isinstance(kwargs, dict) and not any(key.endswith("…") or kwargs[key] == "…" for key in kwargs)
    call = None if is_whole else _decode(letter.message)
    return letter if call is None else replace(letter, payload=jsonable(call))


def _decode(message: Message) -> dict[str, Any] | None:
    try:
        args, kwargs, _ = decode_payload(message, _SAFE_TYPES)
    except Exception:  # each serializer has its own errors, and the message may not be a task
        return None
    call = {"args": args, "kwargs": kwargs}
    return call if is_call(call) else None
