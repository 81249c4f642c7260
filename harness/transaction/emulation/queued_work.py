"""Follow the work that an application queues on a session, usually in `session.info`, for its commit listeners.

A plain task's listener empties its queue at each commit. In a job it runs later, so the committed items pile up. At
each commit, every entry has therefore either grown or been replaced. One that has grown is shown once, whole, to the
listeners of the commit at which it began: a listener may have been added only then. One that was replaced is shown
anew. The entries of a dictionary follow the same rule.

Once a plain value such as a tenant has changed, later work must not meet the earlier value. From then on the growth is
shown *stepwise*, at the commit that made it.
"""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection, Iterable
from copy import copy
from dataclasses import dataclass, field
from functools import cache
from itertools import islice
from operator import is_
from typing import Any

from sqlalchemy.orm import Session

from harness.core.errors import UsageError
from harness.transaction.before_commit import is_ours
from harness.transaction.emulation.growth import AddedItems, NextValue
from harness.transaction.guesses import may_include
from harness.transaction.lookups import CountingKey, count_lookups, read_uncounted

_QUEUES = (list, set, deque)
_COLLECTIONS = (*_QUEUES, dict)
_MUTABLE_DICTIONARIES = (dict, defaultdict, OrderedDict, Counter)
#: The number of a dictionary's first values that may be queues of their own.
_MAX_QUEUES = 100
_ABSENT = object()
#: The mark of every session that has commit listeners, even if only those of its class.
HAS_LISTENERS = object()

#: What the listeners of one commit are shown in a dictionary, by key. None removes the entry.
type _Changes = dict[Any, _Entry | _Update | AddedItems | NextValue | None]


class UnreadWork(UsageError):
    """No listener has taken the committed work that replaced an earlier entry of its queue."""


@dataclass(eq=False, repr=False, slots=True)
class _Entry:
    """An entry of a dictionary, from the commit at which it began."""

    #: The application's own object at the latest commit, and at the latest commit or rollback.
    committed: Any = None
    latest: Any = None
    #: What that held at the commit, if it is a queue or a dictionary.
    items: Any = None
    entries: _Entries | None = None
    #: Whether it has been emptied, removed or replaced since the commit.
    has_ended: bool = False
    #: The items that a rollback has left in the queue.
    after_rollback: list[Any] = field(default_factory=list)
    #: What it held before its growth was shown stepwise.
    before_steps: Any = _ABSENT

    def is_continued_by(self, value: Any, key: CountingKey | None, *, is_rollback: bool) -> bool:
        """Return whether `value` has what was committed. `key` has counted the entry's lookups, if it could."""
        if self.has_ended or value is _ABSENT:
            return False
        if value is not self.latest and not self._is_derived(value, key, is_rollback=is_rollback):
            return False
        if self.items is not None:
            return _includes(value, self.items)
        if self.entries is not None:
            return bool(value) or not self.entries.latest
        return value is self.committed or may_include(value, self.committed)

    def _is_derived(self, value: Any, key: CountingKey | None, *, is_rollback: bool) -> bool:
        """Return whether another object was made from the entry, as `[*queue, item]` or `total + 1` is."""
        if not (value is self.committed or _is_alike(value, self.committed)):
            return False
        if self.entries is not None and not (type(value) in _MUTABLE_DICTIONARIES and self.entries.are_in(value)):
            return False
        if key is not None and not key.was_deleted():
            return key.was_read
        # An equal collection has the same work again, unless a rollback's listener has just taken an item back.
        if isinstance(value, (*_COLLECTIONS, tuple)) and (key is not None or not is_rollback):
            return len(value) > len(self.committed if self.items is None else self.items)
        return key is None  # a value that follows a deletion or None is a new one, such as the next tenant's ID

    def may_be_refilled(self, value: Any) -> bool:
        """Return whether a queue may have been emptied after a rollback, and then given the committed items again."""
        if not self.after_rollback or len(value) >= len(self.after_rollback):
            return False
        rolled_back = _count_objects(self.after_rollback) - _count_objects(self.items)
        return not rolled_back.keys().isdisjoint(map(id, self.items))

    def take_step(self, value: Any) -> AddedItems | NextValue | None:
        """Return how a queue or a plain value has grown since the last commit, if it has."""
        earlier = self.committed if self.items is None else self.items
        if value is earlier or (self.items is not None and len(value) == len(earlier)):
            return None
        if self.before_steps is _ABSENT:
            self.before_steps = earlier
        return NextValue(earlier, value) if self.items is None else AddedItems.between(earlier, value)

    def build(self) -> Any:
        """Return the application's own object if it holds what was committed, or else a copy that does."""
        if self.before_steps is not _ABSENT:
            return self.before_steps
        if self.items is not None:
            return self.committed if _are_identical(self.committed, self.items) else self.items
        if self.entries is None:
            return self.committed
        contents = {key: entry.build() for key, entry in self.entries.first.items()}
        if list(contents) == list(self.committed) and _are_identical(contents.values(), self.committed.values()):
            return self.committed
        return _copy_with(self.committed, contents)


@dataclass(eq=False, repr=False, slots=True)
class _Update:
    """The entries of a dictionary that were replaced or removed at one commit."""

    dictionary: Any
    changes: _Changes
    was_filled: bool


@dataclass(eq=False, repr=False, slots=True)
class _Uncommitted:
    """An entry that was assigned or removed after the last commit, and that its listeners must not see."""

    place: dict[Any, Any]
    key: Any
    value: Any
    committed: Any = None

    def put_back(self) -> None:
        """Make the change again, unless that would bring back what a listener has taken."""
        if self.value is _ABSENT:
            self.place.pop(self.key, None)
        elif self.place.get(self.key) is self.committed or not may_include(self.value, self.committed):
            self.place[self.key] = self.value


class _Entries:
    """Follows the entries of one dictionary from commit to commit.

    Args:
        is_nested: Whether the dictionary is itself an entry, which is shown with the keys that are added to it later.
    """

    def __init__(self, *, is_nested: bool = False) -> None:
        self._is_nested = is_nested
        self._has_recorded = False
        self.latest: dict[Any, _Entry] = {}
        #: The first entry under each key of a nested dictionary.
        self.first: dict[Any, _Entry] = {}

    def are_in(self, dictionary: dict[Any, Any]) -> bool:
        return dictionary.keys() >= self.latest.keys()

    def has_new_value(self, current: dict[Any, Any]) -> bool:
        """Return whether an entry that is no collection has another value than at the last commit."""
        return any(
            value is not entry.committed and not isinstance(value, (*_COLLECTIONS, tuple))
            for key, value in current.items()
            if (entry := self.latest.get(key)) is not None
        )

    def record(
        self, current: dict[Any, Any], keys: dict[str, CountingKey], ambiguous: list[Any], *, is_stepwise: bool
    ) -> _Changes:
        """Return what a commit's listeners have to be shown. Add the keys of the queues that are `ambiguous`."""
        changes: _Changes = dict.fromkeys(self.latest.keys() - current.keys())
        for key in changes:
            del self.latest[key]
        for key, value in current.items():
            entry = self.latest.get(key)
            if entry is not None and entry.committed is value and entry.items is entry.entries and not entry.has_ended:
                entry.latest = value  # a plain value that is unchanged, as most are
                continue
            if entry is None or not entry.is_continued_by(value, keys.get(key), is_rollback=False):
                entry = self.latest[key] = self._begin(value)
                is_first = self._is_nested and key not in self.first and not (is_stepwise and self._has_recorded)
                (self.first if is_first else changes)[key] = entry
            elif is_stepwise and self._has_steps(entry) and (step := entry.take_step(value)):
                changes[key] = step
            if entry.may_be_refilled(value):
                ambiguous.append(key)
            entry.committed = entry.latest = value
            entry.after_rollback = []
            if entry.items is not None:
                entry.items = copy(value)
            elif entry.entries is not None:
                was_filled = bool(entry.entries.latest)
                if inner := entry.entries.record(value, {}, ambiguous, is_stepwise=is_stepwise):
                    changes[key] = _Update(value, inner, was_filled)
        self._has_recorded = True
        return changes

    def _has_steps(self, entry: _Entry) -> bool:
        """Return whether an entry's growth can be told. Nothing counts the reads of a nested plain value."""
        return entry.items is not None or (entry.entries is None and not self._is_nested)

    def _begin(self, value: Any) -> _Entry:
        if isinstance(value, dict) and not self._is_nested:
            return _Entry(entries=_Entries(is_nested=True))
        if not isinstance(value, _QUEUES) or (self._is_nested and len(self.latest) > _MAX_QUEUES):
            return _Entry()
        return _Entry(items=())

    def end_emptied(self, current: dict[Any, Any], keys: dict[str, CountingKey], *, is_rollback: bool) -> None:
        """End the entries that a rollback's listeners or the handler have emptied."""
        for key, entry in self.latest.items():
            value = current.get(key, _ABSENT)
            if entry.latest is value and entry.items is entry.entries:  # a plain value that is unchanged
                continue
            if not entry.is_continued_by(value, keys.get(key), is_rollback=is_rollback):
                entry.has_ended = True
                continue
            entry.latest = value
            if entry.entries is not None:
                entry.entries.end_emptied(value, {}, is_rollback=is_rollback)
            elif entry.items is not None and len(value) > max(len(entry.items), len(entry.after_rollback)):
                entry.after_rollback = list(value)


class CommittedQueues:
    """Shows one session's `after_commit` listeners the items that were committed, each once.

    Call `record` at each commit. When its listeners run, call `show` before them and `finish` after them.
    """

    def __init__(self) -> None:
        self._info = _Entries()
        self._attributes = _Entries()
        self._keys: dict[str, CountingKey] = {}
        #: The number of entries and items at the latest commit, and whether a rollback has followed it.
        self._size = 0
        self._has_rolled_back = False
        self._is_stepwise = False
        #: For each recorded commit, the changes to `session.info` and to the session's attributes.
        self._commits: deque[tuple[_Changes, _Changes]] = deque()
        self._uncommitted: list[_Uncommitted] = []
        #: The keys that lead from the session to each entry that a listener had emptied before it was shown more.
        self._drained: set[tuple[Any, ...]] = set()

    def record(self, session: Session) -> list[Any]:
        """Record what the session holds now. Return the keys of the queues whose new items cannot be told."""
        ambiguous: list[Any] = []
        current = _list_info(session)
        self._is_stepwise = self._is_stepwise or self._info.has_new_value(current)
        info = self._info.record(current, self._keys, ambiguous, is_stepwise=self._is_stepwise)
        attributes = self._attributes.record(_list_attributes(session), {}, ambiguous, is_stepwise=self._is_stepwise)
        self._commits.append((info, attributes))
        self._count_lookups(session)
        self._size = _count_all(session) if self.has_entries else 0
        self._has_rolled_back = False
        return ambiguous

    def note_rollback(self, session: Session) -> None:
        """Start afresh with the entries that a rollback's listeners have emptied."""
        self._has_rolled_back = True
        self._end_emptied(session, is_rollback=True)

    def note_begin(self, session: Session) -> None:
        """Start afresh with the entries that the handler has emptied between two transactions."""
        if self._has_rolled_back or _count_all(session) < self._size:
            self._end_emptied(session, is_rollback=False)

    def _end_emptied(self, session: Session, *, is_rollback: bool) -> None:
        if self.has_entries:
            self._info.end_emptied(_list_info(session), self._keys, is_rollback=is_rollback)
            self._attributes.end_emptied(_list_attributes(session), {}, is_rollback=is_rollback)
            self._count_lookups(session)

    def _count_lookups(self, session: Session) -> None:
        if self._keys or self._info.latest:
            self._keys = count_lookups(session.info, {key for key in self._info.latest if type(key) is str})

    def stop(self, session: Session) -> None:
        """Give `session.info` its original keys."""
        if self._keys:
            self._keys = count_lookups(session.info, set())

    def show(self, session: Session, *, is_first: bool) -> None:
        """Give the session the entries of the oldest recorded commit."""
        if is_first:
            self.stop(session)
            self._hide(session.info, _list_info(session), self._info.latest)
            self._hide(vars(session), _list_attributes(session), self._attributes.latest)
            self._info, self._attributes = _Entries(), _Entries()
            self._is_stepwise = False
        info, attributes = self._commits.popleft()
        self._apply(session.info, info, ("info",))
        self._apply(vars(session), attributes, ())

    def _apply(self, place: dict[Any, Any], changes: _Changes, path: tuple[Any, ...]) -> None:
        for key, change in changes.items():
            if change is None:
                place.pop(key, None)
            elif isinstance(change, _Entry):
                place[key] = change.build()
            else:
                if change.was_filled and not place.get(key):
                    self._drained.add((*path, key))
                if not isinstance(change, _Update):
                    place[key] = change.add_to(place.get(key))
                    continue
                if not isinstance(place.get(key), dict) and any(change.changes.values()):
                    place[key] = _copy_with(change.dictionary, {})
                if isinstance(place.get(key), dict):
                    self._apply(place[key], change.changes, (*path, key))

    def _hide(self, place: dict[Any, Any], current: dict[Any, Any], committed: dict[Any, _Entry]) -> None:
        for key in current.keys() | committed.keys():
            value, entry = current.get(key, _ABSENT), committed.get(key)
            if isinstance(value, _COLLECTIONS) and not value:
                continue
            place.pop(key, None)
            if entry is None:
                self._uncommitted.append(_Uncommitted(place, key, value))
            elif value is not entry.committed and not isinstance(value, _COLLECTIONS):
                self._uncommitted.append(_Uncommitted(place, key, value, entry.committed))

    def finish(self, session: Session) -> None:
        """Return the entries that no commit has covered, if the last listener has run.

        Raises:
            UnreadWork: The listener that emptied an entry has not taken its later values.
        """
        if self._commits:
            return
        unread = [path[-1] for path in self._drained if _find(vars(session), path)]
        self._drained.clear()
        while self._uncommitted:
            self._uncommitted.pop().put_back()
        if unread:
            raise UnreadWork(
                f"The session's entry {unread[0]!r} got more work after a commit, and no after_commit listener has "
                "taken it. Keep the listener for every commit, or pass atomic=False"
            )

    @property
    def has_entries(self) -> bool:
        """Whether the latest commit has found anything on the session."""
        return bool(self._info.latest or self._attributes.latest)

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
    marks: set[object] = {HAS_LISTENERS, *(id(listener) for listener in own if not is_ours(listener))}
    for key, value in (*_list_info(session).items(), *_list_attributes(session).items()):
        if not isinstance(value, _COLLECTIONS):
            marks.update([(key, id(value))] if with_values else [])
        elif value:
            marks.add((key, id(value), _count_items(value)))
    return marks


def _list_info(session: Session) -> dict[Any, Any]:
    """Return the application's entries of `session.info`. The harness's own have a callable as their key."""
    entries = read_uncounted(session.info)
    return {key: value for key, value in entries.items() if isinstance(value, _COLLECTIONS) or not callable(key)}


def _list_attributes(session: Session) -> dict[str, Any]:
    """Return the collections that the application keeps as attributes of a session."""
    own = _list_own_attributes()
    collections = ((key, value) for key, value in vars(session).items() if isinstance(value, _COLLECTIONS))
    return {key: value for key, value in collections if key not in own and value is not session.info}


@cache
def _list_own_attributes() -> frozenset[str]:
    return frozenset(vars(Session()))


def _find(place: Any, path: tuple[Any, ...]) -> Any:
    """Return the entry to which the keys lead through nested dictionaries, or None."""
    for key in path:
        place = place.get(key) if isinstance(place, dict) else None
    return place


def _copy_with(dictionary: Any, contents: dict[Any, Any]) -> Any:
    """Return a dictionary of the same class and settings, with other contents."""
    copied = copy(dictionary)
    copied.clear()
    for key, value in contents.items():
        copied[key] = value
    return copied


def _count_all(session: Session) -> int:
    values = (*_list_info(session).values(), *_list_attributes(session).values())
    return len(values) + sum(_count_items(value) for value in values if isinstance(value, _COLLECTIONS))


def _count_items(collection: Any) -> int:
    values = islice(collection.values(), _MAX_QUEUES) if isinstance(collection, dict) else ()
    return len(collection) + sum(len(inner) for inner in values if isinstance(inner, _QUEUES))


def _count_objects(items: Iterable[Any]) -> Counter[int]:
    return Counter(map(id, items))


def _includes(queue: Any, items: Any) -> bool:
    """Return whether a queue still has its earlier items, in any order."""
    if len(queue) < len(items):
        return False
    if isinstance(queue, set):
        return queue.issuperset(items)
    return all(map(is_, queue, items, strict=False)) or _count_objects(queue) >= _count_objects(items)


def _is_alike(value: Any, earlier: Any) -> bool:
    """Return whether `value` can have grown from `earlier`. Zero is where a total starts again."""
    if isinstance(earlier, (*_COLLECTIONS, tuple)):
        return type(value) is type(earlier)
    return may_include(value, earlier) and not (type(value) in (int, float) and value == 0)


def _are_identical(first: Collection[Any], second: Collection[Any]) -> bool:
    if isinstance(first, set):
        return first == second
    return len(first) == len(second) and all(map(is_, first, second, strict=True))
