"""Have PostgreSQL reject any COMMIT of a job's transaction but the harness's own.

A cursor `WITH HOLD` runs its query at COMMIT, and this one's query fails. The harness closes the cursor just before it
commits. That also proves that the transaction is still the fence's, because a rollback drops the cursor.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from harness.db.errors import sqlstate

_UNKNOWN_SETTING = "only_the_harness_may_commit_this_job"
_UNDEFINED_OBJECT, _INVALID_CURSOR = "42704", "34000"
_CLOSE_IF_OPEN = "DO $$BEGIN IF '{0}' IN (SELECT name FROM pg_cursors) THEN EXECUTE 'CLOSE {0}'; END IF; END$$"


@dataclass(slots=True)
class Tripwire:
    """The cursor of one job. Its statements are handed out, so that they can share a round trip with others."""

    name: str = "harness_fence"
    #: The declaration has to be sent before any application code runs.
    is_due: bool = False
    is_set: bool = False
    #: Once the cursor has been given up, the ID that the transaction must still have at its COMMIT.
    transaction_id: str | None = None
    #: The cursor was declared again after that. A rollback to a savepoint may have dropped it.
    is_restored: bool = False

    def take_declaration(self) -> list[str]:
        """Return the statement that sets the tripwire, if it is due."""
        if not self.is_due:
            return []
        self.is_due, self.is_set = False, True
        return [f"DECLARE {self.name} CURSOR WITH HOLD FOR SELECT current_setting('{_UNKNOWN_SETTING}')"]

    def give_up_cursor(self, run: Callable[..., list[Any]]) -> None:
        """Close the cursor, which releases its snapshot. Another COMMIT is then detected, but no longer prevented."""
        if self.is_set and (self.transaction_id is None or self.is_restored):
            self.transaction_id = run(*self.get_closing(), "SELECT pg_current_xact_id()::text")[0][0]
            self.is_restored = False

    def restore_cursor(self, run: Callable[..., list[Any]]) -> None:
        """Declare the cursor again after `give_up_cursor`. The transaction ID remains the proof at COMMIT."""
        if self.transaction_id is not None:
            self.is_due = self.is_restored = True
            run(_CLOSE_IF_OPEN.format(self.name), *self.take_declaration())

    def get_closing(self) -> list[str]:
        """Return the statements that have to precede the harness's COMMIT."""
        if self.transaction_id is not None:
            check = f"SELECT current_setting('{self.name}') WHERE pg_current_xact_id()::text <> '{self.transaction_id}'"
            return [check, _CLOSE_IF_OPEN.format(self.name)] if self.is_restored else [check]
        return [f"CLOSE {self.name}"] if self.is_set else []

    def clear(self) -> None:
        """Record that the harness has ended the transaction."""
        self.is_due, self.is_set, self.transaction_id, self.is_restored = False, False, None, False

    def has_rejected_commit(self, error: BaseException) -> bool:
        """Return whether `error` is that of a COMMIT which the tripwire has turned into a rollback."""
        return sqlstate(error) == _UNDEFINED_OBJECT and _UNKNOWN_SETTING in str(error)

    def was_missing(self, error: BaseException) -> bool:
        """Return whether `error` shows that the harness was about to commit a transaction other than the fence's."""
        return sqlstate(error) in (_INVALID_CURSOR, _UNDEFINED_OBJECT) and self.name in str(error)
