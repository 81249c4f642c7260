"""Escape the characters that a database cannot store, in the parameters of the harness's own statements.

Otherwise one character of an error, an ID or a tenant would keep a failure from ever being recorded. Every statement
escapes alike, so a lookup finds what was written. Messages are bytes, and a handler's statements never pass here.
"""

import codecs
import json
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import cache, lru_cache, partial
from typing import Any

from psycopg2.extensions import connection as PgConnection
from sqlalchemy import JSON, Connection, event
from sqlalchemy.orm import Session

from harness.core.escapes import escape_characters, restore_characters
from harness.db.drivers import read_encodings, unwrap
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
#: The characters that PostgreSQL converts and those codecs lack. An ID with one must match its existing fence.
_ADDITIONAL = {
    "EUC_TW": r"[\u2016\u2170-\u2179\u2215\u2400-\u241f\u2421\u30fb\u5f5e\ufe32\ufe51\ufe68\uffe0\uffe1\uffe5]",
    "EUC_JIS_2004": r"[\u00a5\u2014\u203e\uff3c\uff5e-\uff60]",
    "EUC_JP": r"[\u2121\u2160-\u2169\u2170-\u2179\u2211\u221f\u2225\u222e\u22bf\u2460-\u2473\u301d\u301f\u3231"
    r"\u3232\u3239\u32a4-\u32a8\u3303\u330d\u3314\u3318\u3322\u3323\u3326\u3327\u332b\u3336\u333b"
    r"\u3349\u334a\u334d\u3351\u3357\u337b-\u337e\u338e\u338f\u339c-\u339e\u33a1\u33c4\u33cd\u4efc"
    r"\u50f4\u51ec\u5307\u5324\u548a\u5759\u589e\u5bec\u5cf5\u5d53\u5fb7\u6085\u6120\u654e\u663b"
    r"\u6665\u6801\u6a6b\u6ae2\u6df2\u6df8\u7028\u70bb\u7501\u7682\u769e\u7930\u7ae7\u7da0\u7dd6"
    r"\u8362\u85b0\u8807\u8b7f\u8cf4\u8d76\u90de\u9115\u9592\u973b\u974d\u9751\u999e\u9ad9\u9b72"
    r"\u9ed1\uf929\uf9dc\ufa0e-\ufa2d\uff02\uff07\uff0d\uff5e\uffe0-\uffe2\uffe4]",
    "EUC_KR": r"[\u3164\u327e]",
}
#: How the harness's statements mark a parameter as JSON.
_JSON_PARAMETER = re.compile(r"%\((\w+)\)s(?:::VARCHAR)?(?: AS |::)json", re.IGNORECASE)


class Charset:
    """The characters that survive the way from a `client` to a `server` with these encodings."""

    def __init__(self, server: str, client: str) -> None:
        self._client_codec = _find_codec(client)
        # A server in SQL_ASCII, or in the client's encoding, stores the bytes that it is sent.
        self._converted = () if server in ("SQL_ASCII", client) else (server, client)

    def has(self, character: str) -> bool:
        """Return whether the character can be stored and read back."""
        return _survives(character, self._client_codec) and all(_converts(character, each) for each in self._converted)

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
        return self._restore(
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

    def _restore(self, value: Any, originals: Mapping[str, str]) -> Any:
        if isinstance(value, str):
            return originals.get(value) or restore_characters(value, kept=self.has)
        if isinstance(value, dict):
            return {self._restore(key, originals): self._restore(each, originals) for key, each in value.items()}
        if isinstance(value, tuple):
            return tuple(self._restore(each, originals) for each in value)
        return [self._restore(each, originals) for each in value] if isinstance(value, list) else value


def find_charset(raw: Any) -> Charset | None:
    """Return the limits of a DBAPI connection, or None if it uses UTF-8 throughout. This takes no round trip."""
    server, client = read_encodings(raw)
    if client == "SJIS" and isinstance(unwrap(raw), PgConnection):
        client = "WIN932"  # PostgreSQL's alias, after the larger code page that psycopg2 uses
    return _get_charset(server, client)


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


@lru_cache(maxsize=4096)
def _converts(character: str, encoding: str) -> bool:
    """Return whether PostgreSQL can convert the character to this encoding and back."""
    if encoding in _ADDITIONAL and re.match(_ADDITIONAL[encoding], character):
        return True
    codec = _find_codec(encoding)
    if character in _UNMAPPED.get(codec, ""):
        return False
    return _survives(character, codec) and _survives(character, _STRICTER.get(codec, codec))


def _survives(character: str, codec: str) -> bool:
    return character.encode(codec, "ignore").decode(codec, "ignore") == character


@cache
def _find_codec(encoding: str) -> str:
    try:
        return codecs.lookup(_CODECS.get(encoding, encoding.replace("WIN", "cp"))).name
    except LookupError:
        return "ascii"


@lru_cache(maxsize=512)
def _list_json_parameters(sql: str) -> list[str]:
    return _JSON_PARAMETER.findall(sql)
