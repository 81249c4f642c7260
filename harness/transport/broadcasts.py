"""Remote control and events: messages for whichever consumers are connected.

Each is a row of `broadcasts`, which a NOTIFY announces. A notification alone could not reach a process behind a pooler,
and any role in the database could send or read it.
"""

import base64
import json
import logging
import zlib
from collections.abc import Sequence
from typing import Any

from kombu.utils.json import dumps, loads

from harness.runtime import Runtime
from harness.schema.tables import tables_of

log = logging.getLogger("harness")

#: A message in the form that kombu's virtual transports use.
Payload = dict[str, Any]
#: The key of a payload that holds the error from reading its headers.
ERROR = "harness_error"


class Broadcasts:
    """One service's broadcasts. Its methods raise DatabaseUnavailable."""

    def __init__(self, harness: Runtime) -> None:
        self._database = harness.database
        self._service = harness.settings.service
        self._table = tables_of(harness.settings.schema_name).broadcasts.fullname

    def get_channel(self, exchange: str) -> str:
        """Return the channel on which an exchange's messages are announced."""
        return f"harness_{zlib.crc32(f'{self._table} {self._service} {exchange}'.encode()):08x}"

    def send(self, payloads: Sequence[Payload]) -> None:
        """Store and announce messages, without waiting for the disk or a standby."""
        exchanges = [payload["properties"]["delivery_info"]["exchange"] for payload in payloads]
        # Under the lock, rows commit in the order of their IDs, so a reader needs to remember only the last one.
        send = f"""
            WITH locked AS MATERIALIZED (
                SELECT pg_advisory_xact_lock(hashtextextended(%(table)s, 0)),
                    set_config('synchronous_commit', 'off', true)
            ), sent AS (
                INSERT INTO {self._table} (service, exchange, payload) SELECT %(service)s, exchange, payload
                FROM locked, unnest(CAST(%(exchanges)s AS text[]), CAST(%(payloads)s AS text[])) m (exchange, payload)
            ) SELECT count(pg_notify(channel, %(service)s)) FROM unnest(CAST(%(channels)s AS text[])) channel"""
        values = {"table": self._table, "service": self._service, "exchanges": exchanges}
        values |= {"payloads": [*map(dumps, payloads)], "channels": [*map(self.get_channel, set(exchanges))]}
        with self._database.autocommit("broadcast") as sql:
            sql.first_row(send, values)

    def read(self, exchange: str, after: int | None) -> tuple[int, list[Payload]]:
        """Return the position that is current now, and an exchange's messages since the position `after`."""
        read = f"""SELECT (SELECT max(id) FROM {self._table}), ARRAY(
            SELECT payload FROM {self._table}
            WHERE id > CAST(%(after)s AS bigint) AND service = %(service)s AND exchange = %(exchange)s ORDER BY id)"""
        with self._database.autocommit("read_broadcasts") as sql:
            last, payloads = sql.first_row(read, {"service": self._service, "exchange": exchange, "after": after})
        return last or 0, [payload for each in payloads if (payload := _load(each, exchange)) is not None]


def _load(stored: str, exchange: str) -> Payload | None:
    """Return a row's message. An unreadable one is dropped, unless it is a task and so can become a dead letter."""
    try:
        try:
            payload: Payload = loads(stored) | {ERROR: None}
        except Exception as error:  # a type that this process has not registered, or that type's decoder
            payload = json.loads(stored) | {ERROR: error}
            if "task" not in payload["headers"]:
                raise
        _check_envelope(payload, exchange)
    except Exception as error:
        log.warning("Dropping a message to the exchange %r that cannot be read: %s", exchange, type(error).__name__)
        return None
    return payload


def _check_envelope(payload: Payload, exchange: str) -> None:
    """Raise an error here if kombu would raise one in a worker's event loop."""
    properties = payload["properties"]
    info = properties["delivery_info"]
    if info["exchange"] != exchange or not isinstance(info["routing_key"], str):
        raise ValueError("The route is invalid.")
    if not isinstance(payload["headers"], dict) or not isinstance(payload["body"], str):
        raise TypeError("The headers or the body have the wrong type.")
    if properties.get("body_encoding") == "base64":
        base64.b64decode(payload["body"])
    elif properties.get("body_encoding") not in (None, "utf-8"):
        raise ValueError("The body's encoding is unknown.")
