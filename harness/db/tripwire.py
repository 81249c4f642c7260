"""Have PostgreSQL reject any COMMIT of a job's transaction but the harness's own.

A local setting counts the jobs that are running in the transaction, and a deferred trigger (revision 0034) fails the
COMMIT unless that count is 0. The harness lowers it just before it commits. That also proves that the transaction is
still the fence's, because a rollback empties the setting. It is empty exactly if the trigger is not queued.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from harness.db.errors import sqlstate

SETTING = "harness.open_jobs"
_COUNT = f"nullif(current_setting('{SETTING}', true), '')"
#: Reading this unknown setting is the only way to raise an error that needs no privileges.
_MISSING = "harness_fence"
_COUNT_UP = f"SELECT set_config('{SETTING}', (coalesce({_COUNT}, '0')::int + 1)::text, true)"
_COUNT_DOWN = (
    f"SELECT set_config('{SETTING}', (coalesce({_COUNT}, current_setting('{_MISSING}'))::int - 1)::text, true)"
)
_FIRE = "DO $$BEGIN SET CONSTRAINTS {}.tripwire IMMEDIATE; EXCEPTION WHEN insufficient_privilege THEN NULL; END$$"
_UNDEFINED_OBJECT, _UNDEFINED_FUNCTION, _INVALID_TERMINATION = "42704", "42883", "2D000"
_REJECTED = "only the harness may commit"


@dataclass(slots=True)
class Tripwire:
    """The tripwire of one job. Its statements are handed out, so that they can share a round trip with others."""

    #: The job may run in its caller's transaction, where it must not leave the trigger queued.
    may_nest: bool = False
    #: The SQL function that queues the trigger. Without it, another COMMIT is detected but not prevented.
    function: str | None = None
    #: The tripwire has to be set before any application code runs.
    is_due: bool = False
    is_set: bool = False
    #: The count, while a statement of the handler resets all settings.
    _saved: str | None = None

    def schedule(self, function: str | None) -> None:
        """Have the tripwire set with the next statement, unless it is set already."""
        self.function, self.is_due = function, not self.is_set

    def take_opening(self) -> list[str]:
        """Return the statement that sets the tripwire, if it is due."""
        if not self.is_due:
            return []
        self.is_due, self.is_set = False, True
        return [f"SELECT {self.function}()" if self.function else _COUNT_UP]

    def save(self, run: Callable[..., list[Any]]) -> None:
        """Read the count, because the next statement contains RESET ALL."""
        self._saved = run(f"SELECT {_COUNT}")[0][0]

    def restore(self, run: Callable[..., list[Any]]) -> None:
        """Set the count again after a successful statement, if `save` has preceded it."""
        if self._saved is not None:
            count, self._saved = int(self._saved), None
            run(f"SET LOCAL {SETTING} = {count}")

    def note_error(self) -> None:
        """Record that a statement has failed. The rollback that must follow restores the count."""
        self._saved = None

    def get_closing(self) -> list[str]:
        """Return the statements that have to precede the harness's COMMIT."""
        if self.is_set and self.may_nest and self.function:
            return [_COUNT_DOWN, _FIRE.format(self.function.partition(".")[0])]
        return [_COUNT_DOWN] if self.is_set else []

    def clear(self) -> None:
        """Record that the harness has ended the transaction."""
        self.is_due, self.is_set, self._saved = False, False, None

    def has_rejected_commit(self, error: BaseException) -> bool:
        """Return whether `error` is that of a COMMIT which the tripwire has turned into a rollback."""
        return sqlstate(error) == _INVALID_TERMINATION and _REJECTED in str(error)

    def was_missing(self, error: BaseException) -> bool:
        """Return whether `error` shows that the harness was about to commit a transaction other than the fence's."""
        return sqlstate(error) == _UNDEFINED_OBJECT and _MISSING in str(error)

    def was_removed(self, error: BaseException) -> bool:
        """Return whether `error` shows that a downgrade has dropped the function since it was looked up."""
        return sqlstate(error) == _UNDEFINED_FUNCTION and f"{self.function}()" in str(error)
