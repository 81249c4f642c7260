"""Read hints from a statement's text.

The text can show that a statement writes or locks, but never that it does not: any query may call a function. So a hint
gives an early error or saves a round trip, and PostgreSQL decides the rest (see `tripwire` and `probes`).
"""

import re
from enum import Enum, auto
from functools import lru_cache
from typing import NamedTuple


class Effect(Enum):
    """The effect of SQL beyond its own transaction."""

    none = auto()
    ends_transaction = auto()
    changes_session = auto()


class Traits(NamedTuple):
    """The properties of a statement that matter to a job's transaction."""

    effect: Effect
    #: The text in lower case, without comments, literals and quoted identifiers.
    code: str
    writes: bool
    #: It starts like a query, so it can run in a transaction block.
    is_query: bool
    #: It takes row, table or advisory locks explicitly.
    locks: bool
    sets_local: bool
    releases_lock: bool
    #: It consists of SET CONSTRAINTS statements, one of which is IMMEDIATE.
    only_checks_constraints: bool
    #: It may change a setting, release an advisory lock or declare an ON COMMIT action, so it matters when it commits.
    depends_on_commit: bool
    calls_function: bool
    #: It may set, release or return to a savepoint.
    may_use_savepoint: bool

    @property
    def takes_advisory_lock(self) -> bool:
        return self.locks and "advisory" in self.code

    @property
    def tries_advisory_lock(self) -> bool:
        return self.locks and "pg_try_advisory" in self.code

    @property
    def touches_rows(self) -> bool:
        """Whether it inserts, changes or locks rows."""
        return (self.writes or self.locks) and "advisory" not in self.code and bool(_TOUCHES_ROWS.match(self.code))

    @property
    def may_set(self) -> bool:
        """Whether it may change a setting."""
        return self.sets_local or self.effect is Effect.changes_session

    @property
    def sets_isolation(self) -> bool:
        return "isolation level" in self.code

    @property
    def only_sets(self) -> bool:
        """Whether every statement is a SET, or a SELECT of `set_config()`."""
        return all(_ONLY_SETS.match(statement) for statement in self.code.split(";") if statement.strip())


_FLAGS = re.IGNORECASE | re.DOTALL
#: Comments, string literals, quoted identifiers and dollar-quoted bodies.
OPAQUE = re.compile(
    r"""--[^\n]*|/\*.*?\*/|(?<![\w$])E'(?:[^'\\]+|\\.|'')*+'|'[^']*'|"[^"]*"|(?<![\w$])\$((?!\d)\w*)\$.*?\$\1\$""",
    _FLAGS,
)
_START = r"(?:^|;)\s*"
#: END counts only as the first statement: later it may close the body of a BEGIN ATOMIC function.
_ENDS = re.compile(
    rf"^\s*END\b|{_START}(?:COMMIT|ROLLBACK(?!\s+(?:WORK\s+|TRANSACTION\s+)?TO\b)|BEGIN|START\s+TRANSACTION|ABORT"
    r"|PREPARE\s+TRANSACTION)\b",
    _FLAGS,
)
_CHANGES_SESSION = re.compile(
    rf"{_START}(?:SET(?!\s+(?:LOCAL|CONSTRAINTS|TRANSACTION)\b)|RESET|LISTEN|UNLISTEN|LOAD|PREPARE|DISCARD"
    r"|DECLARE\s.*\sWITH\s+HOLD)\b|\b(?:CREATE|REPLACE|INTO)\s+(?:LOCAL\s+|GLOBAL\s+)?TEMP(?:ORARY)?\b|\bpg_temp\."
    r"|advisory_lock",
    _FLAGS,
)
_WRITES = re.compile(
    rf"{_START}(?:INSERT|UPDATE|DELETE|MERGE|TRUNCATE|CREATE|ALTER|DROP|GRANT|REVOKE|REFRESH|CALL|DO|NOTIFY"
    r"|REPLACE|UPSERT|RENAME|LOAD\s+(?:DATA|XML)"  # which only other databases have
    r"|COPY\b(?!.*\bTO\s+STDOUT)|WITH\b.*[()]\s*(?:INSERT|UPDATE|DELETE|MERGE))\b",
    _FLAGS,
)
_QUERY = re.compile(r"[\s(]*(?:select|with|values|table|execute|explain)\b")
_TOUCHES_ROWS = re.compile(r"[\s(]*(?:select|with|insert|update|delete|merge)\b")
_LOCKS = re.compile(rf"\bfor\s+(?:no\s+)?(?:key\s+)?(?:update|share)\b|{_START}lock\b|advisory_(?:xact_)?lock")
#: `set_config(name, value, true)` is SET LOCAL.
_LOCAL_CONFIG = re.compile(r"set_config\s*\((?:[^()]|\([^()]*\))*,\s*(?:true|'t(?:rue)?'|'on')\s*\)", _FLAGS)
_SETS_LOCAL = re.compile(rf"{_START}SET\s+LOCAL\b|\bset_config\b", _FLAGS)
_ONLY_SETS = re.compile(r"\s*(?:set\s|select\s+(?:\* from )?(?:pg_catalog\.)?set_config\b)")
_ONLY_SETS_CONSTRAINTS = re.compile(r"(?:\s*set\s+constraints\s[^;]*+[;\s]*+)+")
_CALL = re.compile(r"\w\(")
_MAX_CACHED_LENGTH = 4096


def inspect_sql(sql: str) -> Traits:
    """Return the traits of one or more statements."""
    return _inspect_cached(sql) if len(sql) <= _MAX_CACHED_LENGTH else _inspect(sql)


def mentions(sql: str, table: str) -> bool:
    """Return whether the name of a table, without its schema, appears in `sql`."""
    return bool(re.search(rf"(?<!\w){re.escape(table.rpartition('.')[2])}(?!\w)", sql, re.IGNORECASE))


def quote_literal(value: str) -> str:
    """Return a string literal that means the same under any `standard_conforming_strings`."""
    return "E'" + value.replace("\\", "\\\\").replace("'", "''") + "'"


def _inspect(sql: str) -> Traits:
    code = OPAQUE.sub(" ", sql).lower()
    effect = Effect.none
    if _ENDS.search(code):
        effect = Effect.ends_transaction
    elif _CHANGES_SESSION.search(code) or ("set_config" in code and "set_config" in _LOCAL_CONFIG.sub("", sql).lower()):
        effect = Effect.changes_session
    found = _WRITES.search(code), _QUERY.match(code), _LOCKS.search(code)
    sets_local = _SETS_LOCAL.search(code)
    releases_lock = "pg_advisory_unlock" in code
    checks = "immediate" in code and _ONLY_SETS_CONSTRAINTS.fullmatch(code)
    depends = sets_local or effect is Effect.changes_session or releases_lock or "commit" in code
    uses_savepoint = "savepoint" in code or "release" in code or "rollback" in code
    flags = (*found, sets_local, releases_lock, checks, depends, _CALL.search(code), uses_savepoint)
    return Traits(effect, code, *map(bool, flags))


_inspect_cached = lru_cache(maxsize=1024)(_inspect)
