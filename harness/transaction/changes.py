"""Record the rows that a handler has saved, so that a warning can say what a rollback takes with it.

The facts are PostgreSQL's reply to each statement, the session's objects and the exception that is being handled. They
cost no statement, and decide no outcome. When in doubt, a change is forgotten: a correct program must get no warning.
"""

import re
import sys
import weakref
from collections.abc import Callable
from typing import Any

_KEYWORD = re.compile(r"\s*(\w+)")
#: A DELETE is left out. It is safe to repeat, and in an `except` block it usually undoes the job's own work.
_SAVING = ("INSERT", "UPDATE", "MERGE")
#: An application can link exceptions in a cycle.
MAX_LINKS = 20
_Recognizer = Callable[[BaseException], bool]


def _remember(error: BaseException) -> _Recognizer:
    """Return a test for `error` that does not keep it. Its traceback would keep variables, such as an open file."""
    try:
        reference = weakref.ref(error)
    except TypeError:  # a built-in exception, whose dictionary is as unique and normally empty
        attributes = vars(error)
        return lambda other: vars(other) is attributes
    return lambda other: reference() is other


class Changes:
    """The changes of one call of a handler, since it began or last committed the job's transaction.

    Attributes:
        pending: Rows were saved outside any `except` block, and the application has not committed them.
        committed: The same, but a plain task would have committed them by now.
        has_sent: A task was sent, and waits for the job's commit.
    """

    pending = False
    committed = False
    has_sent = False
    #: Tests for the exceptions that were being handled during the last change that had any.
    _handled: tuple[_Recognizer, ...] = ()
    #: A test for the exception that the handler's caller is handling.
    _is_earlier: _Recognizer | None = None

    def restart(self) -> None:
        """Forget the saved rows, because a call of the handler begins or continues after a commit."""
        self.pending = self.committed = False
        self._handled = ()
        self._is_earlier = None if (earlier := sys.exception()) is None else _remember(earlier)

    def read_reply(self, cursor: Any, sql: str) -> bool:
        """Return whether the server reports that a statement has saved rows. Forget those that it may have undone."""
        if (keyword := sql[:6]) not in _SAVING:  # an ORM's writes need no search
            keyword = found[1].upper() if (found := _KEYWORD.match(sql)) else ""
        if keyword in ("ROLLBACK", "SAVEPOINT", "RELEASE"):  # which the job may have run on another cursor
            self.pending &= keyword != "ROLLBACK"
            return False
        command = getattr(cursor, "statusmessage", None) or keyword  # the asyncio adapters pass on only the count
        return command.startswith(_SAVING) and getattr(cursor, "rowcount", 0) > 0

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

    def note_commit(self) -> None:
        """Record a commit of the application that the job's transaction has absorbed."""
        self.committed |= self.pending
        self.pending = False
