"""Escape the characters that a database cannot store, in the parameters of the harness's own statements.

Otherwise one character of an error, an ID or a tenant would keep a failure from ever being recorded. Every statement
escapes alike, so a lookup finds what was written. Messages are bytes, and a handler's statements never pass here.
"""

import codecs
import json
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache, lru_cache, partial
from typing import Any

from sqlalchemy import JSON, Connection, event
from sqlalchemy.orm import Session

from harness.core.escapes import escape_characters, restore_characters
from harness.db.drivers import read_encodings
from harness.db.guard import Phase

#: Python's nearest codecs for the encodings that it does not know by PostgreSQL's.
_CODECS = {"SQL_ASCII": "ascii", "KOI8R": "koi8_r", "KOI8U": "koi8_u", "EUC_TW": "big5"}
#: Python's codec has more characters than PostgreSQL's encoding. This codec has none of the surplus.
_STRICTER = {"euc_jis_2004": "shift_jis_2004", "euc_kr": "iso2022_kr"}
#: The remaining characters that Python encodes and PostgreSQL does not.
_UNMAPPED = {
    "big5": "\xa2\xa3\xa5\u02cd\u2022\u2223\u2225\u2574\u3005\u5f5d\ufa0c\ufa0d\ufe33\ufe34\ufe4f\uff64\uffe3"
    + "".join(map(chr, [*range(0x400, 0x460), *range(0x3041, 0x3100)])),  # Cyrillic and kana
    "euc_jis_2004": "\u2015\u2985\u2986\uffe3\uffe5",
    "euc_jp": "\xa2\xa3\xac\u2016\u2212\u301c",
}
#: How the harness's statements mark a parameter as JSON.
_JSON_PARAMETER = re.compile(r"%\((\w+)\)s(?:::VARCHAR)?(?: AS |::)json", re.IGNORECASE)


class Charset:
    """The characters that survive the way from a `client` to a `server` with these encodings."""

    def __init__(self, server: str, client: str) -> None:
        # A server in SQL_ASCII stores whatever bytes it is sent.
        self._codecs = {*map(_find_codec, [client] if server == "SQL_ASCII" else [server, client])}
        self._codecs |= {_STRICTER[codec] for codec in self._codecs & _STRICTER.keys()}
        self._unmapped = "".join(_UNMAPPED.get(codec, "") for codec in self._codecs if server != client)

    def has(self, character: str) -> bool:
        """Return whether the character can be stored and read back."""
        if character in self._unmapped:
            return False
        with suppress(UnicodeError):
            return all(character.encode(codec).decode(codec) == character for codec in self._codecs)
        return False

    def escape(self, sql: str, parameters: Mapping[str, Any], json_names: Collection[str] = ()) -> dict[str, Any]:
        """Return a statement's parameters in a storable form. `json_names` adds to those that `sql` casts to JSON."""
        as_json = {*json_names, *_list_json_parameters(sql)}
        return {name: self._escape(value, is_json=name in as_json) for name, value in parameters.items()}

    def escape_statement(
        self, *, conn: Connection, statement: str, parameters: Any, context: Any, **_: Any
    ) -> tuple[str, Any]:
        """Serve SQLAlchemy's event `before_cursor_execute`."""
        guard = getattr(conn.connection.dbapi_connection, "guard", None)
        if guard is not None and guard.phase is Phase.HANDLER:  # a hook of the application is using the connection
            return statement, parameters
        binds = getattr(getattr(context, "compiled", None), "binds", {})
        json_names = [name for name, bind in binds.items() if isinstance(bind.type, JSON)]
        if isinstance(parameters, Mapping):
            return statement, self.escape(statement, parameters, json_names)
        if parameters and isinstance(parameters[0], Mapping):
            return statement, [self.escape(statement, each, json_names) for each in parameters]
        return statement, self._escape(parameters, is_json=False)  # asyncpg's have no names

    def restore(self, rows: Any, parameters: Mapping[str, Any]) -> Any:
        """Undo the escapes in a result, so that its names equal the caller's, even one that resembles an escape."""
        values = [each for value in parameters.values() for each in (value if isinstance(value, list) else [value])]
        return _restore(
            rows, {escape_characters(each, keep=self.has): each for each in values if isinstance(each, str)}
        )

    def _escape(self, value: Any, *, is_json: bool) -> Any:
        if type(value) in (list, tuple):
            return type(value)(self._escape(each, is_json=is_json) for each in value)
        if is_json and hasattr(value, "obj"):  # psycopg 3 would serialize it later
            value = json.dumps(value.obj)
        if not isinstance(value, str):
            return value
        if is_json and "\\u" in value:  # the server would have to convert these escapes, which SQL_ASCII never does
            value = json.dumps(json.loads(value), ensure_ascii=False)
        return escape_characters(value, keep=self.has)


def _restore(value: Any, originals: Mapping[str, str]) -> Any:
    if isinstance(value, str):
        return originals.get(value) or restore_characters(value)
    if isinstance(value, dict):
        return {_restore(key, originals): _restore(each, originals) for key, each in value.items()}
    if isinstance(value, tuple):
        return tuple(_restore(each, originals) for each in value)
    return [_restore(each, originals) for each in value] if isinstance(value, list) else value


def find_charset(raw: Any) -> Charset | None:
    """Return the limits of a DBAPI connection, or None if it uses UTF-8 throughout. This takes no round trip."""
    return _get_charset(*read_encodings(raw))


def escape_parameters(raw: Any, sql: str, parameters: dict[str, Any]) -> dict[str, Any]:
    """Return the parameters of one of the harness's statements in a form that the DBAPI connection can store."""
    return parameters if (charset := find_charset(raw)) is None else charset.escape(sql, parameters)


def escape_statements(connection: Connection) -> None:
    """Escape the parameters of the statements on one of the harness's connections, if its encoding requires that."""
    if (charset := find_charset(connection.connection.dbapi_connection)) is not None:
        event.listen(connection, "before_cursor_execute", charset.escape_statement, retval=True, named=True)


@contextmanager
def escaping(session: Session) -> Iterator[None]:
    """Do the same on a job's session, for a block that runs only the harness's statements."""
    connection = session.connection()
    if (charset := find_charset(connection.connection.dbapi_connection)) is None:
        yield
        return
    listener = partial(charset.escape_statement)  # not the one that the connection may have for good
    event.listen(connection, "before_cursor_execute", listener, retval=True, named=True)
    try:
        with session.no_autoflush:  # the application's own values must not be escaped
            yield
    finally:
        event.remove(connection, "before_cursor_execute", listener)


def build_cut_length(characters: int) -> str:
    """Return SQL for the second argument of `left()`. SQL_ASCII counts bytes, and so must not cut at all."""
    return f"CASE WHEN getdatabaseencoding() = 'SQL_ASCII' THEN {2**30} ELSE {characters} END"


@cache
def _get_charset(server: str, client: str) -> Charset | None:
    return None if server == client == "UTF8" else Charset(server, client)


def _find_codec(encoding: str) -> str:
    try:
        return codecs.lookup(_CODECS.get(encoding, encoding.replace("WIN", "cp"))).name
    except LookupError:
        return "ascii"


@lru_cache(maxsize=512)
def _list_json_parameters(sql: str) -> list[str]:
    return _JSON_PARAMETER.findall(sql)
