"""Decide what a job's write means in a database other than PostgreSQL, which cannot hold a fence or be asked."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from sqlalchemy import Connection

from harness.db.statements import OPAQUE, inspect_sql

#: These run inside the process, so a database may be no more than a file that the job builds.
_EMBEDDED = ("sqlite", "duckdb")
_TEMPORARY_TABLES = "harness_temporary_tables"
_FLAGS = re.IGNORECASE | re.DOTALL
#: MySQL's comments, strings and quoted names. Any string has escapes, # starts a comment, and a bare -- starts none.
_MYSQL_OPAQUE = re.compile(
    r"""(?:#|--(?=\s))[^\n]*|--|/\*.*?\*/|'(?:[^'\\]+|\\.)*+'|"(?:[^"\\]+|\\.)*+"|`[^`]*`""", _FLAGS
)
_MYSQL = ("mysql", "mariadb")
_NAME = r"""(?P<name>[\w.#$`"\[\]]+)"""
_CREATES_TEMPORARY = re.compile(
    rf"\s*CREATE\s+(?:OR\s+REPLACE\s+)?(?:LOCAL\s+)?(?:TEMP|TEMPORARY|VOLATILE)\s+TABLE\s+(?:IF\s+NOT\s+EXISTS\s+)?{_NAME}",
    _FLAGS,
)
#: The statements that change only the table which they name first.
_CHANGES_ONE_TABLE = tuple(
    re.compile(rf"\s*{pattern}", _FLAGS)
    for pattern in (
        rf"(?:INSERT|REPLACE)\s+(?:IGNORE\s+|OR\s+\w+\s+)?(?:INTO\s+)?{_NAME}",
        rf"UPDATE\s+{_NAME}\s+(?:(?:AS\s+)?\w+\s+)?SET\b",
        rf"(?:DELETE\s+FROM|TRUNCATE(?:\s+TABLE)?|(?:ALTER|CREATE)\s+TABLE|DROP\s+TABLE(?:\s+IF\s+EXISTS)?)\s+{_NAME}"
        r"(?![\w.#$`\"\[\]]|\s*,)",
        rf"CREATE\s+(?:UNIQUE\s+)?INDEX\s+\S+\s+ON\s+{_NAME}",
        rf"LOAD\s+DATA\b.*?\bINTO\s+TABLE\s+{_NAME}",
    )
)
#: These end with the session. MySQL's DO only evaluates an expression.
_CHANGES_ONLY_SESSION = re.compile(r"\s*(?:alter\s+session|drop\s+temporary|do)\b")


class Durability(Enum):
    """Whether the effect of a statement outlasts the job, so that a retry would repeat it."""

    none = auto()
    unknown = auto()
    lasting = auto()


@dataclass(frozen=True, slots=True)
class OtherVendor:
    """A connection to such a database.

    Attributes:
        name: SQLAlchemy's name of the dialect, or Django's of the vendor.
        get_temporary_tables: Returns the names of those that jobs have created on the connection.
    """

    name: str
    is_in_memory: bool
    get_temporary_tables: Callable[[], set[str]]

    @classmethod
    def of_sqlalchemy(cls, connection: Connection) -> OtherVendor | None:
        """Describe a SQLAlchemy connection. Return None for PostgreSQL."""
        if (name := connection.dialect.name) == "postgresql":
            return None
        url = connection.engine.url
        is_in_memory = _names_memory(url.database) or url.query.get("mode") == "memory"
        # The connection on which a dialect sends its first queries has no `info`.
        return cls(name, is_in_memory, lambda: connection.info.setdefault(_TEMPORARY_TABLES, set()))

    @classmethod
    def of_django(cls, wrapper: Any) -> OtherVendor | None:
        """Describe a Django connection. Return None for PostgreSQL."""
        if wrapper.vendor == "postgresql":
            return None
        raw, tables = vars(wrapper).get(_TEMPORARY_TABLES, (None, None))
        if tables is None or raw is not wrapper.connection:
            _, tables = vars(wrapper)[_TEMPORARY_TABLES] = wrapper.connection, set[str]()
        return cls(wrapper.vendor, _names_memory(str(wrapper.settings_dict["NAME"])), lambda: tables)

    def note_statement(self, sql: str) -> Durability:
        """Record a statement, and return whether it changes anything that lasts."""
        if self.name in _EMBEDDED and self.is_in_memory:
            return Durability.none
        sql = (_MYSQL_OPAQUE if self.name in _MYSQL else OPAQUE).sub(_simplify, sql)
        if not (traits := inspect_sql(sql)).writes:
            return Durability.none
        code = traits.code.strip()
        if ";" not in code.rstrip("; \n"):
            if _CHANGES_ONLY_SESSION.match(code) or self._note_temporary_table(sql, is_dropped=code.startswith("drop")):
                return Durability.none
            if code.startswith("call"):  # a procedure may only read
                return Durability.unknown
        return Durability.unknown if self.name in _EMBEDDED else Durability.lasting

    def _note_temporary_table(self, sql: str, *, is_dropped: bool) -> bool:
        """Return whether a statement changes only a temporary table."""
        temporary_tables = self.get_temporary_tables()
        if created := _CREATES_TEMPORARY.match(sql):
            temporary_tables.add(_unquote(created["name"]))
            return True
        found = next(filter(None, (pattern.match(sql) for pattern in _CHANGES_ONE_TABLE)), None)
        if found is None:
            return False
        name = _unquote(found["name"])
        is_temporary = name in temporary_tables or name.startswith("#")  # as in SQL Server
        if is_dropped:
            temporary_tables.discard(name)
        return is_temporary


def _simplify(token: re.Match[str]) -> str:
    """Blank a comment or a string, and spell a quoted name so that PostgreSQL's rules find its end."""
    if not token[0].startswith(('"', "`")):
        return " "
    return '"' + re.sub(r"[^\w#$]", "_", token[0][1:-1]) + '"'


def _names_memory(database: str | None) -> bool:
    return not database or ":memory:" in database or "mode=memory" in database


def _unquote(name: str) -> str:
    return re.sub(r"""[`"\[\]]""", "", name).lower()
