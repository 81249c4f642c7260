"""Track one open transaction of the application."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from harness.core.errors import HarnessError
from harness.core.senders import LAST_SEND, SenderName
from harness.runtime import Runtime


class SenderAborted(HarnessError):
    """The statement that asked about the application's transaction has failed, and so has that transaction."""


class Link(NamedTuple):
    """A transaction's connection to the harness's database.

    Attributes:
        raw: Its DBAPI connection, or None if it has none yet.
        will_write: It holds changes that it has not flushed.
    """

    raw: Any
    will_write: bool = False


class SenderTransaction(ABC):
    """A transaction in which jobs may be sent. A framework supplies its connections."""

    #: None until it is known to have written.
    name: SenderName | None = None
    #: The connection that has the transaction with that name, if one does.
    raw: Any = None
    #: PostgreSQL has said that it has not written, and it has run no statement since.
    is_unwritten = False
    #: The application commits by hand, so that this value may stand for several transactions in turn.
    is_reused = False

    def __init__(self) -> None:
        #: For each task ID and group ID, the numbers of the sends that its result needs.
        self.sends: dict[str, set[int]] = {}
        #: The sends whose jobs no longer wait.
        self.released: set[int] = set()
        self._groups: dict[str, int] = {}
        self._count = 0

    def count_send(self, group_id: str | None) -> int:
        """Return the number of a send. The members of a group share theirs."""
        if group_id in self._groups:
            return self._groups[group_id]
        self._count = min(self._count + 1, LAST_SEND)
        if group_id:
            self._groups[group_id] = self._count
            self.note_results(self._count, [group_id])
        return self._count

    def note_results(self, send: int, result_ids: Iterable[str]) -> None:
        """Record that these results are not ready before the jobs of a send have run."""
        for result_id in result_ids:
            self.sends.setdefault(result_id, set()).add(send)

    @property
    @abstractmethod
    def is_open(self) -> bool:
        """Whether it has neither committed nor rolled back."""

    @abstractmethod
    def list_links(self, harness: Runtime, *, may_connect: bool) -> Iterator[Link]:
        """Yield its connections to the harness's database. `may_connect` allows a wait for the application's pool."""

    @property
    def is_in_own_thread(self) -> bool:
        """Whether the caller's thread has last used it."""
        return True

    def call_at_end(self, callback: Callable[[], None]) -> None:
        """Call `callback` once it has ended, if the framework announces that."""
        return
