"""Read whatever bytes a SQL_ASCII database holds, so that one row cannot stop the relay or hide a page.

Such a server converts nothing, so each row is in the encoding of the connection that wrote it. The harness's psycopg2
connections go on writing in their own encoding, but read UTF-8 and replace what is invalid.
"""

import codecs
from functools import cache
from typing import Any

from psycopg2.extensions import encodings

from harness.db.dbapi import batching
from harness.db.dbapi.connections import LAST_GUARD
from harness.db.dbapi.drivers import read_encodings

#: psycopg2 chooses a connection's codec by a name that PostgreSQL must accept too. It lacks these two, so defining them
#: changes no connection of the application. The values are that name, and the codec for writing.
_STAND_INS = {"SQL_ASCII": ("WINDOWS1257", "ascii"), "UTF8": ("WINDOWS1258", "utf_8")}


def tolerate_any_bytes(raw: Any) -> None:
    """Set up a new `GuardedConnection` to a SQL_ASCII server."""
    _, client = read_encodings(raw)
    if client not in _STAND_INS:
        return
    _register_codecs()
    raw.commit()  # psycopg2 would roll back what earlier listeners have set
    raw.set_client_encoding(_STAND_INS[client][0])
    batching.run(raw, "SET client_encoding = 'SQL_ASCII'")  # otherwise the server refuses to send invalid UTF-8
    raw.commit()
    raw.sent_encoding = client


def _decode(data: Any, errors: str = "strict") -> tuple[str, int]:
    """Decode a value. A handler still gets an error, rather than other text than its table holds."""
    guard = LAST_GUARD.get()
    return codecs.utf_8_decode(data, errors if guard is not None and guard.active else "replace", True)


@cache
def _register_codecs() -> None:
    known = {}
    for stand_in, writing in _STAND_INS.values():
        encodings[stand_in] = name = f"harness_{writing}"
        known[name] = codecs.CodecInfo(codecs.getencoder(writing), _decode, name=name)
        known[stand_in.lower()] = known[name]  # a handler may pass `connection.encoding` to `decode()`
    codecs.register(known.get)
