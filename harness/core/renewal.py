"""Give an immediate retry the objects that the first attempt found, whatever its handler has done to them since.

`KeptArguments` copies only containers, so its copies share each object that a serializer has decoded. Decoding the
message again renews those, but drops what a hook has changed. So an argument that a hook has changed is copied.

A hook may also hold on to an argument, so one that the failed run has not changed stays. That does not apply to a
pickle, whose objects are always new.
"""

import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from harness.core.edits import renew_objects
from harness.core.snapshots import (
    IMMUTABLE,
    ArgumentSnapshot,
    CallSnapshot,
    Objects,
    can_pickle,
    list_arguments,
    take_snapshot,
)
from harness.core.validation import Call

#: Takes a copy of the arguments' containers, and returns the arguments for an immediate retry.
Renewal = Callable[[Call], Call]
#: Arguments, by their positions or names.
Values = dict[int | str, Any]
#: The positions or names of some arguments, and a snapshot of their `Values`.
Edited = tuple[set[int | str], ArgumentSnapshot]


def plan_renewal(
    call: Call, before_hooks: CallSnapshot | None, decode: Callable[[], Call], *, is_pickled: bool = False
) -> Renewal | None:
    """Return a function that renews the objects in a copy of `call`, or None if there are none to renew.

    Args:
        call: The arguments, after the hooks and before the first attempt.
        before_hooks: The arguments as they were decoded, or None if the job has no hook that could edit them.
        decode: Decodes the message again.
        is_pickled: Whether the message is a pickle.
    """
    if before_hooks is None:
        return partial(_renew, decode, [])
    decoded = _collect_objects(before_hooks)
    if not decoded and all(each.pickled for each in before_hooks.values()):
        return None
    classes = set(map(type, decoded.values()))
    now = take_snapshot(call, classes)
    if not is_pickled and _is_irreplaceable(before_hooks, now):
        return None
    edited = {key: each for key, each in now.items() if key not in before_hooks or not each.is_same(before_hooks[key])}
    values = dict(list_arguments(call))
    if not is_pickled:
        if _has_touched_rows(decoded, edited):
            return _keep_objects
        renew = partial(_renew, decode, _copy_edited(values, now, edited, classes))
        return partial(_renew_changed, renew, values, now, classes)
    if objects := _collect_objects(edited):
        classes |= _find_parts(objects, classes)
        if any(map(_is_mapped, _list_shared_parts(objects, classes))):
            return partial(_renew_without_edits, decode)  # it would still belong to the original of its copied owner
        now = take_snapshot(call, classes)  # a part may also be an argument, which links it to its owner
    return partial(_renew, decode, _copy_edited(values, now, edited, classes))


def show_to_hooks(renew: Renewal, call: Call, args: list[Any], kwargs: dict[str, Any]) -> Renewal:
    """Wrap `renew` so that it also updates a request's `args` and `kwargs`, which Celery passes to the later hooks."""
    shown = dict(list_arguments(call))

    def renew_and_show(kept: Call) -> Call:
        renewed = renew(kept)
        held = dict(list_arguments((args, kwargs)))
        for key, value in list_arguments(renewed):
            if key in held and held[key] is shown[key]:
                holder: Any = args if isinstance(key, int) else kwargs
                holder[key] = shown[key] = value
        return renewed

    return renew_and_show


def _copy_edited(values: Values, now: CallSnapshot, edited: CallSnapshot, classes: set[type]) -> list[Edited]:
    """Return a snapshot of each edited argument, together with those that share its objects."""
    if not edited:
        return []
    groups = (keys for keys in _group_by_objects(now) if keys & edited.keys())
    return [(keys, ArgumentSnapshot({key: values[key] for key in keys}, classes)) for keys in groups]


def _is_irreplaceable(before: CallSnapshot, now: CallSnapshot) -> bool:
    """Return whether neither a copy nor a newly decoded object would be what the hooks have left.

    An ORM object may have joined or left a session, and a pickle may omit an attribute that a hook has set.
    """
    if any(argument.is_attached for argument in (*before.values(), *now.values())):
        return True
    return _has_new_attributes(before.values(), now.values())


def _has_new_attributes(before: Iterable[ArgumentSnapshot], now: Iterable[ArgumentSnapshot]) -> bool:
    """Return whether an attribute has been set on an object that chooses what its pickle holds."""
    earlier = {key: value for argument in before for key, value in argument.attributes.items()}
    return any(
        key in earlier and earlier[key].get(name, earlier) is not value
        for argument in now
        for key, attributes in argument.attributes.items()
        for name, value in attributes.items()
    )


def _has_touched_rows(decoded: Objects, edited: CallSnapshot) -> bool:
    """Return whether a hook has changed a decoded ORM object, or may have linked a decoded object to one.

    The hook may hold a related row for the handler, and only the originals of both can join one session.
    """
    has_rows = any(map(_is_mapped, decoded.values()))
    arguments = (each for each in edited.values() if each.objects or has_rows)
    return any(_is_mapped(part) for each in arguments for part in (*each.objects.values(), *each.originals))


def _group_by_objects(snapshot: CallSnapshot) -> list[set[int | str]]:
    """Group the arguments that have objects in common, which they keep only if they are copied together."""
    groups: dict[int | str, set[int | str]] = {}
    holders: dict[int, int | str] = {}
    for key, argument in snapshot.items():
        groups[key] = {key}
        linked = {holders.setdefault(each, key) for each in argument.objects}
        group = {key}.union(*(groups[each] for each in linked))
        groups |= dict.fromkeys(group, group)
    return list({id(group): group for group in groups.values()}.values())


def _find_parts(objects: Objects, classes: set[type]) -> set[type]:
    """Return the classes of what a hook has loaded into the unpickled objects, such as an ORM relationship."""
    by_class: dict[type, list[Any]] = {}
    for part in _list_shared_parts(objects, classes):
        by_class.setdefault(type(part), []).append(part)
    found: set[type] = set()
    for parts in by_class.values():
        if can_pickle(parts):  # a client with a lock or a connection stays shared
            found.update(map(type, ArgumentSnapshot(parts).objects.values()))
    return found


def _list_shared_parts(objects: Objects, classes: set[type]) -> list[Any]:
    """Return the mutable parts of `objects` that are not instances of `classes`."""
    parts = ArgumentSnapshot(list(objects.values()), classes).originals
    return [each for each in parts if not isinstance(each, IMMUTABLE)]


def _is_mapped(value: object) -> bool:
    """Return whether `value` is an instance of a SQLAlchemy model, or one of its relationships."""
    return hasattr(type(value), "_sa_class_manager") or hasattr(type(value), "_sa_adapter")


def _collect_objects(snapshot: CallSnapshot) -> dict[int, Any]:
    return {key: value for argument in snapshot.values() for key, value in argument.objects.items()}


def _keep_objects(kept: Call) -> Call:
    _warn_of_orm_objects("as the failed run has left them")
    return kept


def _renew_without_edits(decode: Callable[[], Call], kept: Call) -> Call:
    _warn_of_orm_objects("as they were sent, without the hook's changes")
    return _renew(decode, [], kept)


def _warn_of_orm_objects(state: str) -> None:
    logging.getLogger("harness").warning(
        "A hook has loaded or changed ORM objects that cannot be copied safely, so the immediate retry gets the "
        "objects in its arguments %s. Pass an ID instead, and load the object in the handler.",
        state,
    )


def _renew_changed(renew: Renewal, values: Values, found: CallSnapshot, classes: set[type], kept: Call) -> Call:
    """Renew the arguments that a failed run has changed, where `found` is how the first one found `values`."""
    copies = dict(list_arguments(kept))

    def is_unchanged(key: int | str) -> bool:
        first = found[key]
        # The copy has its containers restored, but may pickle its strings differently.
        later = (ArgumentSnapshot(each[key], classes) for each in (values, copies))
        is_same = (first.is_same(each) and not _has_new_attributes([first], [each]) for each in later)
        return first.pickled is not None and any(is_same)

    groups = [keys for keys in _group_by_objects(found) if not all(map(is_unchanged, keys))]
    if not groups:
        return kept
    added = [part for each in found.values() for part in each.originals if not isinstance(part, IMMUTABLE)]
    held = ArgumentSnapshot(added).objects.keys()
    free = [keys for keys in groups if all(held.isdisjoint(found[key].objects) for key in keys)]
    if free != groups:
        logging.getLogger("harness").warning(
            "A hook has added an object that refers to an argument, so the immediate retry gets that argument as the "
            "failed run has left it. Create the object in the handler instead."
        )
    renewed = dict(list_arguments(renew(kept))) if free else {}
    return _replace(kept, {key: renewed[key] for keys in free for key in keys})


def _renew(decode: Callable[[], Call], edited: list[Edited], kept: Call) -> Call:
    decoded = decode()
    values = dict(list_arguments(renew_objects(kept, decoded)))
    # A decoder may return an existing instance, which the application compares by identity.
    constants = _collect_objects(take_snapshot(decoded)) if edited else {}
    for keys, snapshot in edited:
        values |= snapshot.copy({key: value for key, value in list_arguments(kept) if key in keys}, constants)
    return _replace(kept, values)


def _replace(call: Call, values: Values) -> Call:
    args = tuple(values.get(position, value) for position, value in enumerate(call[0]))
    return args, {name: values.get(name, value) for name, value in call[1].items()}
