"""Follow the writes of a handler that its transaction still holds, and the calls that have made them.

The facts are PostgreSQL's reply to each statement, the session's objects and the exception that is being handled. They
cost no statement.
"""

import re
import sys
import weakref
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from harness.db.statements import inspect_sql

_KEYWORD = re.compile(r"\s*(\w+)")
_SAVEPOINT = re.compile(r'\s*(SAVEPOINT|RELEASE|ROLLBACK)\s[\w\s]*?"?(\w+)"?[\s;]*', re.IGNORECASE)
_COUNTED = ("INSERT", "UPDATE", "MERGE", "DELETE")
#: An application can link exceptions in a cycle.
MAX_LINKS = 20
_Recognizer = Callable[[BaseException], bool]
#: Identifies the changes that sessions have yet to flush.
Unflushed = frozenset[object]


def _remember(error: BaseException) -> _Recognizer:
    """Return a test for `error` that does not keep it. Its traceback would keep variables, such as an open file."""
    try:
        reference = weakref.ref(error)
    except TypeError:  # a built-in exception, whose dictionary is as unique and normally empty
        attributes = vars(error)
        return lambda other: vars(other) is attributes
    return lambda other: reference() is other


def has_written(cursor: Any, sql: str) -> bool:
    """Return whether a statement that has succeeded is a write, other than one that has found no row."""
    if (keyword := sql[:6]) not in _COUNTED:  # an ORM's writes need no search
        keyword = found[1].upper() if (found := _KEYWORD.match(sql)) else ""
    if keyword in _COUNTED:
        return getattr(cursor, "rowcount", -1) != 0
    return inspect_sql(sql).writes


@dataclass(eq=False, slots=True)
class WrappedCall:
    """One call of a handler by a decorator or base class, which may catch its error.

    Attributes:
        found: The wrapper's own unflushed changes at the start.
        left: The changes that the call had not flushed when it raised.
        first_write: The position of its first write that no rollback has undone.
    """

    found: Unflushed
    left: Unflushed = frozenset()
    first_write: int | None = None
    error: BaseException | None = None

    def owns(self, flushed: Unflushed) -> bool:
        """Return whether a write is this call's. `flushed` is empty unless a flush has sent it."""
        if self.error is not None:
            return bool(flushed & self.left)
        return not flushed or not flushed <= self.found


class Changes:
    """The writes of a handler, since it began or last committed the job's transaction.

    Attributes:
        count: How many of them no rollback has undone.
        calls: The wrapped calls that are running, or have raised.
        has_deferred_commit: A session's `commit()` has covered a write, which waits for the job's commit.
        has_sent: A task was sent, and waits for the job's commit.
        sent_ids: The IDs of those tasks, while `has_sent` is set.
    """

    count = 0
    has_deferred_commit = False
    has_sent = False
    sent_ids: set[object]
    #: The position of the first write outside any `except` block.
    first_plain_write: int | None = None
    #: Tests for the exceptions that were being handled during the last change that had any.
    _handled: tuple[_Recognizer, ...] = ()
    #: A test for the exception that the handler's caller is handling.
    _is_earlier: _Recognizer | None = None

    def __init__(self) -> None:
        self.calls: list[WrappedCall] = []
        self._savepoints: dict[str, int] = {}

    def restart(self) -> None:
        """Forget the writes, because the handler begins or continues after a commit."""
        if self.count:
            self.roll_back(0)
        self.has_deferred_commit = False
        self.forget_errors()

    def note_sends(self, task_ids: Iterable[object]) -> None:
        """Record tasks that are sent when the job commits."""
        if not self.has_sent:
            self.has_sent = True
            self.sent_ids = set()
        self.sent_ids.update(task_ids)

    def forget_errors(self) -> None:
        """Record that a call of the handler begins, perhaps while its caller handles an exception."""
        self._handled = ()
        self._is_earlier = None if (earlier := sys.exception()) is None else _remember(earlier)

    @property
    def needs_flushed(self) -> bool:
        """Whether it depends on a flush's objects to which call its writes belong."""
        return any(call.first_write is None and (call.found or call.left) for call in self.calls)

    def note_write(self, flushed: Unflushed = frozenset()) -> None:
        for call in self.calls:
            if call.first_write is None and call.owns(flushed):
                call.first_write = self.count
        self.count += 1

    def note_statement(self, sql: str) -> None:
        """Follow a statement if it sets, releases or returns to a savepoint."""
        if (command := _SAVEPOINT.fullmatch(sql)) is None:
            return
        verb, name = command[1].upper(), command[2].lower()
        if verb == "SAVEPOINT":
            self._savepoints[name] = self.count
        elif verb == "RELEASE":
            self._savepoints.pop(name, None)
        else:
            self.roll_back(self._savepoints.get(name, self.count))

    def roll_back(self, count: int) -> None:
        """Forget all but the first `count` writes."""
        self.count = min(count, self.count)
        if self.first_plain_write is not None and self.first_plain_write >= count:
            self.first_plain_write = None
        for call in self.calls:
            if call.first_write is not None and call.first_write >= count:
                call.first_write = None

    def is_own(self, handled: BaseException | None) -> bool:
        """Return whether `handled` is an exception that has been raised since the call began."""
        return handled is not None and not (self._is_earlier and self._is_earlier(handled))

    def note_handling(self, handled: BaseException | None) -> None:
        """Record a change that was made while `handled`, and the exceptions that it has interrupted, were handled."""
        tests: list[_Recognizer] = []
        while handled is not None and self.is_own(handled) and len(tests) < MAX_LINKS:
            tests.append(_remember(handled))
            handled = handled.__context__
        self._handled = tuple(tests)

    def has_change_for(self, error: BaseException) -> bool:
        """Return whether the last change in an `except` block was made while `error` was being handled."""
        return any(is_handled(error) for is_handled in self._handled)
