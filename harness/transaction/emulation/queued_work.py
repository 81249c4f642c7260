"""Follow the work that an application queues on a session, usually in `session.info`, for its commit listeners."""

from collections import deque
from collections.abc import Iterator
from copy import copy
from dataclasses import dataclass
from functools import cache
from typing import Any

from sqlalchemy.orm import Session

from harness.transaction.before_commit import is_ours
from harness.transaction.guesses import may_include

_COLLECTIONS = (list, dict, set, deque)
#: The size of the largest dictionary whose values may be queues of their own.
_MAX_QUEUES = 100
#: Stand for a key that `session.info` lacks, and for the value of one that has been removed since its commit.
_ABSENT, _REMOVED = object(), object()

#: The dictionary that holds a collection, by its ID, and the collection's key there.
_Slot = tuple[int, Any]


@dataclass(eq=False, repr=False)
class _CommittedQueue:
    """A collection on a session, and a copy of what it held at its latest commit. A rollback may have followed."""

    place: dict[Any, Any]
    key: Any
    collection: Any
    contents: Any

    def put_back(self) -> None:
        self.place[self.key] = self.collection if _is_same(self.collection, self.contents) else self.contents


class _CommittedValues:
    """Like `CommittedQueues`, for the entries of `session.info` that are not collections."""

    def __init__(self) -> None:
        self._latest: dict[Any, Any] = {}
        #: For each recorded commit, the entries that had changed since the one before.
        self._commits: deque[dict[Any, Any]] = deque()
        #: For each key, the last of those that has it.
        self._changed_by: dict[Any, dict[Any, Any]] = {}
        #: The entries that were changed after the last commit.
        self._uncommitted: dict[Any, Any] = {}

    def record(self, session: Session) -> None:
        values = _list_values(session)
        changes: dict[Any, Any] = {}
        self._commits.append(changes)
        for key, value in self._find_changes(values).items():
            if not may_include(
                value, self._latest.get(key)
            ):  # a running total is shown once, or its parts would repeat
                self._changed_by[key] = changes
            self._changed_by[key][key] = value
        self._latest = values

    def note_rollback(self, session: Session) -> None:
        self._latest |= dict.fromkeys(self._latest.keys() - session.info.keys(), _REMOVED)

    def show(self, session: Session, *, is_first: bool) -> None:
        if is_first:
            values = _list_values(session)
            self._uncommitted = self._find_changes(values)
            self._latest, self._changed_by = {}, {}
            _assign(session, dict.fromkeys(values, _ABSENT))
        _assign(session, self._commits.popleft())

    def finish(self, session: Session) -> None:
        if not self._commits:
            _assign(session, self._uncommitted)
            self._uncommitted = {}

    def _find_changes(self, values: dict[Any, Any]) -> dict[Any, Any]:
        entries = dict.fromkeys(self._latest, _ABSENT) | values
        return {key: value for key, value in entries.items() if value is not self._latest.get(key, _ABSENT)}


class CommittedQueues:
    """Shows one session's `after_commit` listeners the items that were committed, each once.

    Call `record` at each commit. When its listeners run, call `show` before them and `finish` after them.
    """

    def __init__(self) -> None:
        self._latest: dict[_Slot, _CommittedQueue] = {}
        #: For each recorded commit, the collections that it was the first to cover.
        self._commits: deque[list[_CommittedQueue]] = deque()
        #: The collections that were filled after the commit whose listeners are running.
        self._hidden: dict[_Slot, tuple[dict[Any, Any], Any]] = {}
        self._values = _CommittedValues()

    def record(self, session: Session) -> None:
        """Record what the session's collections hold now."""
        new = []
        for place, key, value in _list_collections(session):
            known = self._latest.get((id(place), key))
            if known is not None and known.collection is value and _has_grown(value, known.contents):
                known.contents = _copy(value, known.contents)  # it is shown once, or its items would repeat
            else:
                new.append(_CommittedQueue(place, key, value, _copy(value)))
                self._latest[id(place), key] = new[-1]
        self._commits.append(new)
        self._values.record(session)

    def note_rollback(self, session: Session) -> None:
        """Start afresh with the collections that a rollback's listeners have emptied."""
        self._latest = {slot: each for slot, each in self._latest.items() if _has_grown(each.collection, each.contents)}
        self._values.note_rollback(session)

    def show(self, session: Session, *, is_first: bool) -> None:
        """Give the session the collections of the oldest recorded commit."""
        self._values.show(session, is_first=is_first)
        if is_first:
            self._latest.clear()
            for place, key, value in list(_list_collections(session)):
                if value:
                    self._hidden[id(place), key] = place, place.pop(key)
        for committed in self._commits.popleft():
            self._hidden.pop((id(committed.place), committed.key), None)
            committed.put_back()

    def finish(self, session: Session) -> None:
        """Return the collections that no commit has covered, if the last listener has run."""
        while self._hidden and not self._commits:
            (_, key), (place, value) = self._hidden.popitem()
            place.setdefault(key, value)
        self._values.finish(session)

    @property
    def is_waiting(self) -> bool:
        """Whether a recorded commit has yet to be shown."""
        return bool(self._commits)


def list_queued(session: Session, *, with_values: bool) -> set[object]:
    """Return a mark for each commit listener of this very session, and for each collection that has work for one.

    `with_values` adds the other entries of `session.info`. A session without commit listeners has no marks.
    """
    dispatch: Any = session.dispatch
    after, before = dispatch.after_commit, dispatch.before_commit
    own = (*after.listeners, *before.listeners)
    if all(map(is_ours, (*own, *after.parent_listeners, *before.parent_listeners))):
        return set()
    marks: set[object] = {id(listener) for listener in own if not is_ours(listener)}
    marks |= {(key, id(value), _count_items(value)) for _, key, value in _list_collections(session) if value}
    if with_values:
        marks |= {(key, id(value)) for key, value in session.info.items() if not isinstance(value, _COLLECTIONS)}
    return marks


def _list_collections(session: Session) -> Iterator[tuple[dict[Any, Any], Any, Any]]:
    for place, skipped in (session.info, frozenset()), (vars(session), _list_own_attributes()):
        for key, value in place.items():
            if isinstance(value, _COLLECTIONS) and key not in skipped and value is not session.info:
                yield place, key, value


def _list_values(session: Session) -> dict[Any, Any]:
    """Return the entries of `session.info` that are not collections. The harness's own have a callable as their key."""
    return {key: value for key, value in session.info.items() if not (isinstance(value, _COLLECTIONS) or callable(key))}


def _assign(session: Session, values: dict[Any, Any]) -> None:
    for key, value in values.items():
        if value is not _ABSENT:
            session.info[key] = value
        elif not isinstance(session.info.get(key), _COLLECTIONS):
            session.info.pop(key, None)


@cache
def _list_own_attributes() -> frozenset[str]:
    return frozenset(vars(Session()))


def _list_inner(collection: Any) -> list[tuple[Any, Any]]:
    """Return the keys and values of the queues in a small dictionary, such as one list for each kind of message."""
    if not isinstance(collection, dict) or len(collection) > _MAX_QUEUES:
        return []
    return [(key, value) for key, value in collection.items() if isinstance(value, list | set | deque)]


def _count_items(collection: Any) -> int:
    return len(collection) + sum(len(inner) for _, inner in _list_inner(collection))


def _copy(collection: Any, earlier: Any = None) -> Any:
    """Return a copy of a collection. It reuses an `earlier` one, since which the collection has only grown."""
    if isinstance(earlier, list):
        list.extend(earlier, collection[len(earlier) :])
        return earlier
    copied = copy(collection)
    for key, inner in _list_inner(collection):
        copied[key] = _copy(inner, earlier.get(key) if earlier else None)
    return copied


def _has_grown(collection: Any, earlier: Any) -> bool:
    """Return whether a collection still has its earlier items. Of a sequence, only both ends are compared."""
    if type(collection) is not type(earlier) or len(collection) < len(earlier):
        return False
    if isinstance(collection, set):
        return bool(collection >= earlier)
    if isinstance(collection, dict):
        has_keys = collection.keys() >= earlier.keys()
        return has_keys and all(_has_grown(collection[key], inner) for key, inner in _list_inner(earlier))
    return not earlier or (collection[0] is earlier[0] and collection[len(earlier) - 1] is earlier[-1])


def _is_same(collection: Any, earlier: Any) -> bool:
    if _count_items(collection) != _count_items(earlier) or not _has_grown(collection, earlier):
        return False
    if isinstance(collection, dict):
        inner = dict(_list_inner(earlier))
        return all(key in inner or collection[key] is value for key, value in earlier.items())
    return True
