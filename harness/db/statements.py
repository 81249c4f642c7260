"""Recognise what a handler's SQL does from its text. Functions that the SQL calls are not inspected."""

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
    writes: bool
    sets_local: bool
    releases_lock: bool
    #: A SELECT that starts with the call of a function which may write.
    calls_function: bool


_FLAGS = re.IGNORECASE | re.DOTALL
#: Comments, string literals, quoted identifiers and dollar-quoted bodies.
_OPAQUE = re.compile(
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
    r"|COPY\b(?!.*\bTO\s+STDOUT)|WITH\b.*[()]\s*(?:INSERT|UPDATE|DELETE|MERGE))\b",
    _FLAGS,
)
#: `set_config(name, value, true)` is SET LOCAL.
_LOCAL_CONFIG = re.compile(r"set_config\s*\((?:[^()]|\([^()]*\))*,\s*(?:true|'t(?:rue)?'|'on')\s*\)", _FLAGS)
_SETS_LOCAL = re.compile(rf"{_START}SET\s+LOCAL\b|\bset_config\b", _FLAGS)
_CALLS_FUNCTION = re.compile(
    r"\s*SELECT\s+(?:[\w.*, ]+\sFROM\s+)?(?!pg_|(?:count|sum|min|max|avg|exists|coalesce|cast|now|nextval|set_config"
    r"|current_setting|distinct)\b)[\w.]+\s*\(",
    _FLAGS,
)
_MAX_CACHED_LENGTH = 4096


def inspect_sql(sql: str) -> Traits:
    """Return the traits of one or more statements."""
    return _inspect_cached(sql) if len(sql) <= _MAX_CACHED_LENGTH else _inspect(sql)


def _inspect(sql: str) -> Traits:
    code = _OPAQUE.sub(" ", sql).lower()
    effect = Effect.none
    if _ENDS.search(code):
        effect = Effect.ends_transaction
    elif _CHANGES_SESSION.search(code) or ("set_config" in code and "set_config" in _LOCAL_CONFIG.sub("", sql).lower()):
        effect = Effect.changes_session
    writes, sets_local = bool(_WRITES.search(code)), bool(_SETS_LOCAL.search(code))
    return Traits(effect, writes, sets_local, "pg_advisory_unlock" in code, bool(_CALLS_FUNCTION.match(code)))


_inspect_cached = lru_cache(maxsize=1024)(_inspect)
