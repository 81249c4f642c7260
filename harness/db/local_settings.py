"""Isolate the settings of application transactions and connections that share a job's transaction."""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from harness.core.errors import TransactionRefused

_NAME = r'(TIME\s+ZONE|SESSION\s+AUTHORIZATION|[\w."]+)'
_SET_LOCAL = re.compile(rf"\bSET\s+LOCAL\s+{_NAME}", re.IGNORECASE)
_SET_SESSION = re.compile(
    r"(?:^|;)\s*(?:RE)?SET\s+(?:SESSION\s+(?!AUTHORIZATION))?+"
    rf"(?!(?:LOCAL|CONSTRAINTS|TRANSACTION|CHARACTERISTICS|XML|ALL)\b){_NAME}",
    re.IGNORECASE,
)
_SET_CONFIG = re.compile(
    r"\bset_config\s*\(\s*(?:'(?P<literal>[^']+)'|%\((?P<named>\w+)\)s|\$(?P<numbered>\d+)|(?P<positional>%s))?",
    re.IGNORECASE,
)
_ALIASES = {
    "time zone": "timezone",
    "session authorization": "session_authorization",
    "schema": "search_path",
    "names": "client_encoding",
}


class LocalSettings:
    """Gives each owner, such as a session's transaction or an `atomic()` block, its own values of local settings.

    Args:
        run: Sends a statement and returns its first value.
    """

    def __init__(self, run: Callable[[str], Any]) -> None:
        self._run = run
        #: The value of each setting before any owner changed it.
        self._initial: dict[str, str | None] = {}
        self._values: dict[object, dict[str, str | None]] = {}
        self._owner: object = None

    def switch(self, owner: object) -> None:
        """Apply the settings of `owner`."""
        previous, self._owner = self._owner, owner
        if previous == owner or not self._initial:
            return
        for name in self._values.get(previous, ()):
            self._values[previous][name] = self._read(name)
        for name, value in (self._initial | self._values.get(owner, {})).items():
            self._run(f"SELECT set_config({_quote(name)}, {_quote(value or '')}, true)")

    def track(self, sql: str, parameters: Any) -> None:
        """Record the settings that the current owner is about to change."""
        for name in _find_names(_SET_LOCAL, sql, parameters):
            if name not in self._initial:
                self._initial[name] = self._read(name)
            self._values.setdefault(self._owner, {})[name] = None

    def end(self, owner: object) -> None:
        """Drop the values of an owner whose transaction has ended. They are reverted before the next statement."""
        self._values.pop(owner, None)
        if self._owner == owner:
            self._owner = object()

    def _read(self, name: str) -> str | None:
        value: str | None = self._run(f"SELECT current_setting({_quote(name)}, true)")
        return value


class SessionSettings:
    """Hides the `SET` of one connection from the others that are open, and undoes it if the connection rolls back."""

    def __init__(self, run: Callable[[str], Any]) -> None:
        self._run = run
        #: For each open connection, its values of the settings that another one has changed.
        self.displaced: dict[object, dict[str, str]] = {}
        self._undo: dict[object, dict[str, str]] = {}

    def switch(self, owner: object) -> None:
        """Apply the settings of `owner`."""
        values = self.displaced.get(owner)
        while values:
            self._set(owner, *values.popitem())

    def track(self, owner: object, sql: str, parameters: Any) -> None:
        """Record the settings that `owner` is about to change."""
        for name in _find_names(_SET_SESSION, sql, parameters):
            self._undo.setdefault(owner, {}).setdefault(name, self._displace(owner, name))

    def end(self, owner: object, *, undo: bool) -> None:
        """Keep or undo the changes of an owner whose transaction has ended."""
        for name, value in self._undo.pop(owner, {}).items():
            if undo:
                self._set(owner, name, value)

    def _set(self, owner: object, name: str, value: str) -> None:
        self._displace(owner, name)
        self.displaced.get(owner, {}).pop(name, None)
        self._run(f"SELECT set_config({_quote(name)}, {_quote(value)}, false)")

    def _displace(self, owner: object, name: str) -> str:
        value: str = self._run(f"SELECT current_setting({_quote(name)}, true)") or ""
        for other, values in self.displaced.items():
            if other is not owner:
                values.setdefault(name, value)
        return value

    def open(self, owner: object) -> None:
        """Register a connection. It does not inherit the uncommitted changes of the others."""
        changes = reversed(self._undo.values())
        self.displaced[owner] = {name: value for values in changes for name, value in values.items()}


def _find_names(pattern: re.Pattern[str], sql: str, parameters: Any) -> Iterator[str]:
    for match in pattern.finditer(sql):
        name = " ".join(match[1].replace('"', "").lower().split())
        yield _ALIASES.get(name, name)
    for match in _SET_CONFIG.finditer(sql):
        if match["literal"]:
            yield match["literal"].lower()
        elif match["named"] and isinstance(parameters, Mapping):
            yield str(parameters[match["named"]]).lower()
        elif parameters and (match["numbered"] or match["positional"]):
            index = int(match["numbered"]) - 1 if match["numbered"] else sql.count("%s", 0, match.start())
            yield str(parameters[index]).lower()
        else:
            raise TransactionRefused("In a job, pass the name to set_config() as a string literal or a parameter.")


def _quote(value: str) -> str:
    return "E'" + value.replace("\\", "\\\\").replace("'", "''") + "'"
