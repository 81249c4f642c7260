"""Locks, temporary tables and settings that a task expects to end with its own commit or connection."""

import re
from dataclasses import dataclass, field
from typing import Any

from harness.db.statements import Traits, mentions
from harness.transaction.emulation.local_settings import find_changes
from harness.transaction.misuse.probes import Run, read_advisory_locks

_ON_COMMIT = re.compile(
    r'\bTEMP(?:ORARY)?\s+TABLE\s+(?:IF\s+NOT\s+EXISTS\s+)?([\w."]+)[^;]*\bON\s+COMMIT\s+(DELETE|DROP)\b',
    re.IGNORECASE,
)
_SETTING_AND_DEFAULT = (
    "SELECT current_setting($n${0}$n$, true), (SELECT reset_val FROM pg_settings WHERE name = $n${0}$n$)"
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


class TempTables:
    """Temporary tables with an `ON COMMIT` action. The catalogs do not record it, so it is read from the statement.

    A table that is filled outside Django's `atomic()` is useless to a plain task, so it is meant to last for the job.
    """

    def __init__(self) -> None:
        self._names: set[str] = set()
        #: The tables that a plain task's commit would have emptied, and that the handler has not used since.
        self._emptied: set[str] = set()

    def __bool__(self) -> bool:
        return bool(self._names)

    def note_commit(self) -> None:
        """Record that the handler has ended what it takes for a transaction."""
        self._emptied |= self._names

    def find_leftover(self, sql: str, traits: Traits, run: Run, *, in_block: bool) -> str | None:
        """Return a table that `sql` uses, and that still has rows of an earlier transaction of the handler."""
        creates = traits.code.lstrip().startswith("create")
        empties = _EMPTIES.match(traits.code)
        for name in [name for name in self._names if mentions(sql, name.replace('"', ""))]:
            if name in self._emptied and not (creates and "if not exists" in traits.code):
                self._emptied.remove(name)
                exists = not empties and run(f"SELECT to_regclass($n${name}$n$) IS NOT NULL")[0][0]
                if exists and run(f"SELECT EXISTS (SELECT FROM {name})")[0][0]:
                    return name
            if traits.writes and not (in_block or creates or empties):
                self._names.remove(name)
        if "commit" in traits.code:
            found = _ON_COMMIT.findall(sql)
            self._names.update(name for name, action in found if in_block or action.lower() == "delete")
        return None


class TenantSettings:
    """The settings of a Django connection that may select a tenant: the role, the search path and custom ones.

    Attributes:
        seen: The names of those that may differ from a new connection's.
    """

    def __init__(self) -> None:
        self.seen = {"role", "search_path"}
        #: The session settings that the handler has made since it last closed the connection, and those from before.
        self._names: set[str] = set()
        self._closed: set[str] = set()

    def note(self, sql: str, traits: Traits, parameters: Any) -> set[str]:
        """Record a statement, and return the settings that it changes for the session."""
        if not traits.may_set:
            return set()
        changes = list(find_changes(sql, traits, parameters))
        self.seen.update(name for name, _ in changes if "." in name)
        return {name for name, local in changes if name and not local}

    def note_close(self) -> None:
        self._closed, self._names = self._closed | self._names, set()

    def find_leftover(self, sql: str, traits: Traits, parameters: Any, run: Run) -> str | None:
        """Return a setting from before a close that still applies to `sql`."""
        changed = self.note(sql, traits, parameters)
        if not (changed or self._closed):
            return None
        self._names |= changed & self.seen
        self._closed = set() if "all" in changed else self._closed - changed
        while self._closed and not changed and (traits.is_query or traits.writes):
            name = self._closed.pop()
            value, default = run(_SETTING_AND_DEFAULT.format(name))[0]
            if value not in (None, "", "none", default):
                return name
        return None
