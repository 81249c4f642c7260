"""Hypothesis strategies for what can reach a worker: messages, rows and broadcasts.

An item starts as a valid task or command and gets a few changes, so that it reaches the code behind the first check.
"""

import base64
import json
from dataclasses import dataclass, field
from typing import Any

from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st

#: As the value of a change, removes the key.
MISSING = "<missing>"
HEADERS = [
    "task", "id", "lang", "shadow", "eta", "expires", "group", "group_index", "retries", "timelimit", "root_id",
    "parent_id", "argsrepr", "kwargsrepr", "origin", "ignore_result", "replaced_task_nesting", "stamped_headers",
    "stamps", "compression", "redelivered", "clock", "meth", "harness_tenant", "harness_ordering_key",
    "harness_sent_at", "harness_correlation_id", "harness_of_a_newer_release",
]  # fmt: skip
PROPERTIES = [
    "correlation_id", "reply_to", "priority", "delivery_mode", "delivery_info", "delivery_tag", "body_encoding",
    "expiration", "application_headers", "harness_route", "harness_sent_to", "harness_of_a_newer_release",
]  # fmt: skip
ENVELOPE = ("body", "headers", "properties", "content-type", "content-encoding")
COMMAND = ("method", "arguments", "destination", "pattern", "matcher", "reply_to", "ticket")

_ODD = [
    MISSING, "", "\0", "\ud800", "x" * 3000, "base64", "utf-8", "zlib", "2020-01-01T00:00:00",
    "0001-01-01T00:00:00+14:00", -1, 2**70, float("nan"), float("inf"),
    [None, None], [-1, "x"], ["orders", "order.created"], ["a"], {"a": ["b"]},
    {"__type__": "unregistered", "__value__": 1}, {"__type__": "datetime", "__value__": "never"},
    {"$bytes": "/w=="}, {"$bytes": 1}, {"$dict": [[[1], 2]]}, {"$of_a_newer_release": 1},
    {"exchange": "\0.pidbox", "routing_key": None}, {"exchange": "reply.celery.pidbox", "routing_key": 1},
]  # fmt: skip
_json = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=4), inner, max_size=3),
    max_leaves=5,
)
values = st.sampled_from(_ODD) | _json
#: What a column of JSON may hold instead.
raw = st.sampled_from([b"", b"{", b"[]", b"null", b"{}", b"\xff", b'{"$bytes":"AA=="}', b"[" * 5000]) | st.binary(
    max_size=9
)


def _changes(names):
    return st.dictionaries(st.sampled_from(names), values, max_size=2)


def _rarely(strategy):
    return st.integers(0, 4).flatmap(lambda number: strategy if number == 4 else st.none())


def change(original: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in (original | changes).items() if value != MISSING}


@dataclass
class Item:
    """A task or a command, and the way by which it reaches the worker.

    Attributes:
        way: A key of `WAYS`.
        parts: Changes to a command's body, or to the three parts of a task's body by their index.
        envelope: Changes to a broadcast's row.
        columns: Bytes that replace a row's columns.
    """

    way: str
    task: str = "anything"
    headers: dict[str, Any] = field(default_factory=dict)
    properties: dict[str, Any] = field(default_factory=dict)
    parts: dict[Any, Any] = field(default_factory=dict)
    envelope: dict[str, Any] = field(default_factory=dict)
    columns: dict[str, bytes] = field(default_factory=dict)
    body: bytes | None = None
    content_type: str | None = None

    def build_headers(self, name: str) -> dict[str, Any]:
        return change({"clock": 1} if self.way == "control" else {"task": self.task, "id": name}, self.headers)

    def build_body(self, name: str) -> bytes:
        if self.body is not None:
            return self.body + name.encode()
        if self.way == "control":
            return json.dumps(change({"method": "ping", "arguments": {}}, self.parts)).encode()
        return json.dumps([*change({0: [], 1: {}, 2: {"name": name}}, self.parts).values()]).encode()

    def build_envelope(self, name: str, exchange: str) -> str:
        route = {"exchange": exchange, "routing_key": ""}
        envelope = {
            "body": base64.b64encode(self.build_body(name)).decode(),
            "headers": self.build_headers(name),
            "properties": change({"delivery_info": route, "body_encoding": "base64"}, self.properties),
            "content-type": self.content_type or "application/json",
            "content-encoding": "utf-8",
        }
        return json.dumps(change(envelope, self.envelope))


_common = {
    "task": st.sampled_from(["anything", "anything_late", "anything_job"]),
    "headers": _changes(HEADERS),
    "properties": _changes(PROPERTIES),
    "parts": _rarely(_changes([0, 1, 2])).map(lambda found: found or {}),
    "body": _rarely(st.binary(max_size=9)),
    "content_type": _rarely(st.sampled_from(["application/data", "text/plain", "application/x-yaml", "x/unknown"])),
}
_columns = _rarely(st.dictionaries(st.sampled_from(["headers", "properties"]), raw)).map(lambda found: found or {})
_envelope = _rarely(_changes(ENVELOPE)).map(lambda found: found or {})
WAYS = {
    "published": {},
    "broadcast": {"envelope": _envelope, "columns": _rarely(raw).map(lambda each: {"payload": each} if each else {})},
    "control": {"envelope": _envelope, "parts": _changes(COMMAND)},
    "message row": {"columns": _columns},
    "job row": {"columns": _columns, "task": st.just("anything_job")},
    "newer row": {"columns": _columns},
}
items = st.one_of([st.builds(Item, st.just(way), **_common | more) for way, more in WAYS.items()])

#: Every run begins with these, each of which has stopped a worker or a queue, or was lost.
KNOWN = [
    Item("published", properties={"body_encoding": "base64"}),
    Item("message row", properties={"body_encoding": "base64"}),
    Item("broadcast", headers={"price": {"__type__": "unregistered", "__value__": 1}}),
    Item("published", headers={"timelimit": ["soon", None]}),
    *(Item("published", headers={"shadow": name}) for name in (["a"], ["b"], {"a": 1}, {"b": 1})),
    Item("published", parts={1: ["no", "mapping"]}),
    Item("broadcast", "unknown"),
    Item("control", envelope={"properties": None}),
    Item("message row", columns={"headers": b"{"}),
    Item("job row", "anything_job", columns={"properties": b"[]"}),
    Item("job row", "anything_job", columns={"headers": b"{}"}),
]


def draw(number: int, size: int) -> list[Item]:
    """Return up to `size` different items for the seed `number`."""
    found = []

    @seed(number)
    @settings(max_examples=size, database=None, phases=[Phase.generate], suppress_health_check=[*HealthCheck])
    @given(items)
    def collect(item):
        if item not in found:
            found.append(item)

    collect()
    return found
