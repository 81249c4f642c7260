"""Escape the characters that a database cannot store, in the parameters of the harness's own statements.

Otherwise one character of an error, an ID or a tenant would keep a failure from ever being recorded. Every statement
escapes alike, so a lookup finds what was written. Messages are bytes, and a handler's statements never pass here.

A character that the driver can send and PostgreSQL accepts is never escaped: an ID must match its existing fence.
"""

import codecs
import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, lru_cache
from typing import Any

from psycopg2.extensions import connection as PgConnection
from sqlalchemy import JSON, Connection, event
from sqlalchemy.orm import Session

from harness.core.escapes import escape_characters, restore_characters
from harness.db.dbapi.cursors import fetch_row
from harness.db.dbapi.drivers import read_encodings, unwrap
from harness.db.guard import Phase

#: Runs statements with their parameters, and returns the first row of the last one.
Fetch = Callable[[str, dict[str, Any]], Any]

#: Python's codecs for the encodings that it does not know by PostgreSQL's name.
_CODECS = {"SQL_ASCII": "ascii", "KOI8R": "koi8_r", "KOI8U": "koi8_u"}
#: Between UTF-8 and these encodings, PostgreSQL converts the same characters as Python.
_SINGLE_BYTE = re.compile(r"LATIN|ISO_8859|KOI8|WIN(8|12)")
#: The number of consecutive code points that PostgreSQL is asked about at once.
_BLOCK_SIZE = 128
_MAY_CONVERT = "SELECT has_language_privilege('plpgsql', 'USAGE')"
#: Only PL/pgSQL can try a conversion without failing the transaction. This returns the hexadecimal items that fail.
_CONVERT = """DO $$
    DECLARE
        item text;
        rejected text := '';
    BEGIN
        FOREACH item IN ARRAY string_to_array('{items}', ' ') LOOP
            BEGIN
                PERFORM convert(decode(item, 'hex'), '{client}', '{server}');
            EXCEPTION WHEN data_exception THEN
                rejected := rejected || ' ' || item;
            END;
        END LOOP;
        PERFORM set_config('harness.rejected', rejected, true);
    END $$; SELECT current_setting('harness.rejected')"""
#: How the harness's statements mark a parameter as JSON.
_JSON_PARAMETER = re.compile(r"%\((\w+)\)s(?:::VARCHAR)?(?: AS |::)json", re.IGNORECASE)
#: The parameters that describe an error. A dead letter's index and audit entry need them in UTF-8, to which SQL_ASCII
#: converts nothing.
_ERROR_TEXTS = ("error_type", "error_message", "failures")

#: The characters of a block that PostgreSQL rejects, by its encoding, the client's and the block's first character.
_rejected: dict[tuple[str, str, str], set[str]] = {}
#: The server's and client's encodings of this process's connections, unless both are UTF-8.
_limited_encodings: set[tuple[str, str]] = set()
_IS_SENDING = ContextVar("harness_is_sending", default=False)


class Charset:
    """The characters that a `client` can send to a `server` with these encodings. `fetch` queries that server."""

    def __init__(self, server: str, client: str, fetch: Fetch) -> None:
        self._server = server
        self._client = client
        self._fetch = fetch

    def has(self, character: str) -> bool:
        """Return whether a character, with its combining mark if any, can be stored."""
        server, client = self._server, self._client
        if not _encode(character, client):
            return False
        if server in ("SQL_ASCII", client):  # it stores the bytes that it is sent
            return True
        if "UTF8" in (server, client) and (_SINGLE_BYTE.match(server) or _SINGLE_BYTE.match(client)):
            return bool(_encode(character, server))
        start = ord(character[0]) // _BLOCK_SIZE * _BLOCK_SIZE
        mark = character[1:]
        if (key := (server, client, chr(start) + mark)) not in _rejected:
            _rejected[key] = self._find_rejected([chr(start + offset) + mark for offset in range(_BLOCK_SIZE)])
        return character not in _rejected[key]

    def escape(self, sql: str, parameters: Mapping[str, Any], json_names: Collection[str] = ()) -> dict[str, Any]:
        """Return a statement's parameters in a storable form. `json_names` adds to those that `sql` casts to JSON."""
        as_json = {*json_names, *_list_json_parameters(sql)}
        escaped = {name: self._escape(value, is_json=name in as_json) for name, value in parameters.items()}
        if self._server == "SQL_ASCII" and self._client != "UTF8":
            texts = [name for name in _ERROR_TEXTS if isinstance(escaped.get(name), str)]
            escaped |= {name: escape_characters(escaped[name], spell=lambda _: None) for name in texts}
        return escaped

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
            rows, {escape_characters(each, spell=self._spell): each for each in values if isinstance(each, str)}
        )

    def is_ambiguous(self, name: str) -> bool:
        """Return whether this client escapes a part of `name` that a client with another encoding might not."""
        if self._matches_server():
            return False
        return escape_characters(name, spell=self._spell) != name

    def _matches_server(self) -> bool:
        """Return whether this client is known to escape only the characters that no other client could store."""
        return bool(_SINGLE_BYTE.match(self._server)) and self._client in (self._server, "UTF8")

    def _escape(self, value: Any, *, is_json: bool) -> Any:
        if _IS_SENDING.get() and not self._matches_server():
            return value
        if type(value) in (list, tuple):
            return type(value)(self._escape(each, is_json=is_json) for each in value)
        if is_json and hasattr(value, "obj"):  # psycopg 3 would serialize it later
            value = json.dumps(value.obj)
        if not isinstance(value, str):
            return value
        if is_json and "\\u" in value:  # the server would have to convert these escapes, which SQL_ASCII never does
            value = json.dumps(json.loads(value), ensure_ascii=False)
        return escape_characters(value, spell=self._spell_in_json if is_json else self._spell)

    def _spell(self, character: str) -> str | None:
        return character if self.has(character) else None

    def _spell_in_json(self, character: str) -> str | None:
        sent = _encode(character, self._client)
        if sent and sent.isascii():  # Japanese codecs turn the yen sign into a backslash
            return json.dumps(sent.decode())[1:-1]
        return self._spell(character)

    def _find_rejected(self, characters: list[str]) -> set[str]:
        """Ask PostgreSQL which characters it cannot convert. If the role may not ask, all are sent as they are."""
        if not self._fetch(_MAY_CONVERT, {})[0]:
            return set()
        items = {each: _encode(each, self._client).hex() for each in characters}
        statements = _CONVERT.format(items=" ".join(items.values()), client=self._client, server=self._server)
        rejected = self._fetch(statements, {})[0].split()
        return {each for each, item in items.items() if item in rejected}

    def _restore(self, value: Any, originals: Mapping[str, str]) -> Any:
        if isinstance(value, str):
            return originals.get(value) or restore_characters(value, kept=self.has)
        if isinstance(value, dict):
            return {self._restore(key, originals): self._restore(each, originals) for key, each in value.items()}
        if isinstance(value, tuple):
            return tuple(self._restore(each, originals) for each in value)
        return [self._restore(each, originals) for each in value] if isinstance(value, list) else value


def find_charset(raw: Any, fetch: Fetch) -> Charset | None:
    """Return the limits of a DBAPI connection, or None if it uses UTF-8 throughout. This takes no round trip."""
    server, client = read_encodings(raw)
    if client == "SJIS" and isinstance(unwrap(raw), PgConnection):
        client = "WIN932"  # PostgreSQL's alias, after the larger code page that psycopg2 uses
    if server == client == "UTF8":
        return None
    _limited_encodings.add((server, client))
    return Charset(server, client, fetch)


def restore_name(stored: str) -> str:
    """Undo the escapes in a name that this process has read. If it uses UTF-8 throughout, they are the user's text."""
    return restore_characters(stored) if _limited_encodings else stored


def escape_parameters(cursor: Any, sql: str, parameters: dict[str, Any]) -> dict[str, Any]:
    """Return the parameters of one of the harness's statements in a form that a synchronous cursor can store."""

    def fetch(statements: str, values: dict[str, Any]) -> Any:
        cursor.execute(statements, values)
        if cursor.description is None:  # psycopg 3 begins with the result of the first statement
            cursor.nextset()
        return cursor.fetchone()

    charset = find_charset(cursor.connection, fetch)
    return parameters if charset is None else charset.escape(sql, parameters)


def escape_statements(connection: Connection) -> None:
    """Escape the parameters of the statements on one of the harness's connections, if its encoding requires that."""
    if (charset := _find_charset_of(connection)) is not None:
        event.listen(connection, "before_cursor_execute", charset.escape_statement, retval=True, named=True)


@contextmanager
def escaping(session: Session) -> Iterator[None]:
    """Do the same on a job's session, for a block that runs only the harness's statements."""
    connection = session.connection()
    if (charset := _find_charset_of(connection)) is None:
        yield
        return
    listener = charset.escape_statement
    event.listen(connection, "before_cursor_execute", listener, retval=True, named=True)
    try:
        with session.no_autoflush:  # the application's own values must not be escaped
            yield
    finally:
        event.remove(connection, "before_cursor_execute", listener)


@contextmanager
def without_client_escapes() -> Iterator[None]:
    """Leave out the escapes that depend on the client's encoding, for a block that sends messages.

    A worker with another encoding would not find such an ID or queue. Unlike a failure, a send can be rejected.
    """
    with _IS_SENDING.set(True):
        yield


def build_cut_length(characters: int) -> str:
    """Return SQL for the second argument of `left()`. SQL_ASCII counts bytes, and so must not cut at all."""
    return f"CASE WHEN getdatabaseencoding() = 'SQL_ASCII' THEN {2**30} ELSE {characters} END"


def _find_charset_of(connection: Connection) -> Charset | None:
    def fetch(statements: str, values: dict[str, Any]) -> Any:
        raw = connection.connection.dbapi_connection
        return fetch_row(raw, connection.engine, lambda: connection, statements, values)

    return find_charset(connection.connection.dbapi_connection, fetch)


def _encode(text: str, encoding: str) -> bytes:
    """Encode text as a driver would. The result is empty if that fails."""
    try:
        return text.encode(_find_codec(encoding))
    except UnicodeEncodeError:
        return b""


@cache
def _find_codec(encoding: str) -> str:
    try:
        return codecs.lookup(_CODECS.get(encoding, encoding.replace("WIN", "cp"))).name
    except LookupError:
        return "ascii"


@lru_cache(maxsize=512)
def _list_json_parameters(sql: str) -> list[str]:
    return _JSON_PARAMETER.findall(sql)
