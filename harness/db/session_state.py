"""Locks, temporary tables and settings that a task expects to end with its own commit or connection."""

import re
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from harness.core.errors import TransactionRefused
from harness.db.local_settings import find_changes
from harness.db.probes import Run, read_advisory_locks
from harness.db.statements import Traits, mentions

_ON_COMMIT = re.compile(
    r'\bTEMP(?:ORARY)?\s+TABLE\s+(?:IF\s+NOT\s+EXISTS\s+)?([\w."]+)[^;]*\bON\s+COMMIT\s+(?:DELETE|DROP)\b',
    re.IGNORECASE,
)
_EMPTIES = re.compile(r"\s*(?:truncate|drop|delete\s+from\s+\S*\s*;?\s*$)")


@dataclass(slots=True)
class KeptLocks:
    """Advisory locks that the handler has released before its writes were committed, held until they are."""

    _calls: set[str] = field(default_factory=set)

    def __bool__(self) -> bool:
        return bool(self._calls)

    def keep(self, run: Run) -> None:
        """Take each lock of the connection again, before the handler releases one.

        At session level it survives a rollback to a savepoint, and at transaction level `pg_advisory_unlock_all()`.
        """
        if new := read_advisory_locks(run) - self._calls:
            self._calls |= new
            for call in new:
                run(f"SELECT pg_advisory_lock{call}, pg_advisory_xact_lock{call}")

    def hand_over(self, run: Run) -> None:
        """Leave the locks to the transaction, so that they end with it. A pooler may switch connections afterwards."""
        calls, self._calls = self._calls, set()
        for call in calls:
            run(f"SELECT pg_try_advisory_xact_lock{call}, pg_advisory_unlock{call}")


@dataclass(slots=True)
class TempTables:
    """Temporary tables with an `ON COMMIT` action. The catalogs do not record it, so it is read from the statement."""

    _names: set[str] = field(default_factory=set)
    #: Those that a plain task's commit would have emptied, and that the handler has not used since.
    _emptied: set[str] = field(default_factory=set)

    def note_commit(self) -> None:
        """Record that the handler has ended what it takes for a transaction."""
        self._emptied |= self._names

    def find_leftover(self, sql: str, traits: Traits, run: Run) -> str | None:
        """Return a table that `sql` uses, and that still has rows of an earlier transaction of the handler."""
        if "commit" in traits.code:
            self._names.update(_ON_COMMIT.findall(sql))
        for name in [name for name in self._emptied if mentions(sql, name.replace('"', ""))]:
            if traits.code.lstrip().startswith("create") and "if not exists" in traits.code:
                continue
            self._emptied.remove(name)
            exists = not _EMPTIES.match(traits.code) and run(f"SELECT to_regclass($n${name}$n$) IS NOT NULL")[0][0]
            if exists and run(f"SELECT EXISTS (SELECT FROM {name})")[0][0]:
                return name
        return None


@dataclass(slots=True)
class ClosedSettings:
    """Roles and custom settings, such as a tenant, that a plain task would have lost by closing Django's connection."""

    _names: set[str] = field(default_factory=set)
    _closed: set[str] = field(default_factory=set)

    def note_close(self) -> None:
        self._closed, self._names = self._closed | self._names, set()

    def find_leftover(self, sql: str, traits: Traits, parameters: Any, run: Run) -> str | None:
        """Return a setting from before a close that still applies to `sql`."""
        changed: set[str] = set()
        with suppress(TransactionRefused):  # a computed name
            changed = {name for name, local in find_changes(sql, traits, parameters) if not local}
        self._names |= {name for name in changed if "." in name or name == "role"}
        self._closed = set() if "all" in changed else self._closed - changed
        while self._closed and not changed and (traits.is_query or traits.writes):
            name = self._closed.pop()
            if run(f"SELECT current_setting($n${name}$n$, true)")[0][0] not in (None, "", "none"):
                return name
        return None
