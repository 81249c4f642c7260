"""Message readers, and the validation of source declarations."""

from __future__ import annotations

import base64
import json
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any

import pytest
from celery import Celery
from kombu import Queue
from sqlalchemy.orm import Session

from harness import CloudEvents, Delivered, Fields, Harness, Incoming, Unfit, Unreadable
from harness.core.errors import ConfigError, UsageError
from harness.features.sources.source import chosen_sources

EVENT = {"specversion": "1.0", "id": "1", "source": "/s", "type": "t"}


def delivered(body: Any = b"{}", **more: Any) -> Delivered:
    return Delivered(body=body if isinstance(body, bytes) else json.dumps(body).encode(), **more)


def test_fields_defaults_read_amqp_properties() -> None:
    at = datetime(2026, 1, 2, 3, tzinfo=UTC)
    read = Fields()(delivered({"a": 1}, properties={"message_id": "m", "correlation_id": "c", "timestamp": at}))
    assert read == Incoming(id="m", arguments={"a": 1}, correlation_id="c", sent_at=at)
    assert Fields()(delivered({}, properties={"timestamp": 0})).sent_at == datetime(1970, 1, 1, tzinfo=UTC)
    assert Fields()(delivered(b'{ "a": 1}')).id == "sha256:" + sha256(b'{ "a": 1}').hexdigest()
    assert Fields()(delivered({}, properties={"message_id": "x" * 300})).id.startswith("sha256:")
    with pytest.raises(Unfit, match="no ID"):
        Fields(without_id="refuse")(delivered({}))


@pytest.mark.parametrize(
    ("where", "found"),
    [
        ("headers.X-Id", "h"),
        ("headers.x-id", "h"),
        ("properties.type", "p"),
        ("body.a.b.1", "two"),
        ("routing_key", "r.k"),
        (lambda message: message.header("X-ID") + "!", "h!"),
    ],
)
def test_path_resolves_to_its_value(where: Any, found: str) -> None:
    message = delivered(
        {"a": {"b": ["one", "two"]}}, headers={"X-Id": "h"}, properties={"type": "p"}, routing_key="r.k"
    )
    read = Fields(id=where, tenant=where, ordering_key=where, correlation_id=where, arguments={"x": where})(message)
    assert read == Incoming(id=found, tenant=found, ordering_key=found, correlation_id=found, arguments={"x": found})


def test_fields_handles_missing_and_non_string_values() -> None:
    fields = Fields(id="body.id", tenant="body.a.9.b", arguments={"x": "body.x", "raw": "bytes", "text": "text"})
    body = b'{"id": 7}'
    assert fields(delivered(body)) == Incoming(id="7", arguments={"raw": body, "text": body.decode()})
    for wrong in ({"id": True}, {"id": [1]}, {"id": 1.5}, {"id": {"a": 1}}):
        with pytest.raises(Unfit, match="ID must be a string"):
            fields(delivered(wrong))
    for wrong in ("a\nb", "x" * 1001, {"a": 1}):
        with pytest.raises(Unfit, match="tenant"):
            Fields(tenant="body.t")(delivered({"t": wrong}))
    with pytest.raises(Unfit, match="must be an object, got list"):
        Fields()(delivered([1]))
    for body in (b"", b"\xff", b"[" * 100_000):
        with pytest.raises(Unreadable):
            Fields()(delivered(body))


@pytest.mark.parametrize("data", [{"n": 1}, [1], "text", 7, None])
def test_structured_events(data: Any) -> None:
    reader = CloudEvents(arguments={"data": "data", "subject": "attributes.subject"})
    event = EVENT | {"data": data, "subject": "s", "partitionkey": "k", "correlationid": "c"}
    read = reader(delivered(event, content_type="application/cloudevents+json"))
    arguments = {"data": data, "subject": "s"} if data is not None else {"subject": "s"}
    assert read == Incoming(id="/s|1", ordering_key="k", correlation_id="c", arguments=arguments)
    assert reader(delivered(event, content_type="application/json")) == read  # detected from the message itself


def test_data_as_base64() -> None:
    def read(raw: bytes, kind: str | None) -> Any:
        event = EVENT | {"data_base64": base64.b64encode(raw).decode()} | ({"datacontenttype": kind} if kind else {})
        return CloudEvents(arguments={"data": "data"})(delivered(event)).arguments.get("data")

    assert read(b'{"a": 1}', "application/json") == {"a": 1}
    assert read(b'{"a": 1}', "application/vnd.x+json; charset=utf-8") == {"a": 1}
    assert read(b"\x00\xff", "image/png") == b"\x00\xff"
    assert read(b"\x00\xff", None) == b"\x00\xff"
    with pytest.raises(Unreadable, match="not JSON"):
        read(b"\x00\xff", "application/json")


@pytest.mark.parametrize("prefix", ["cloudEvents:", "cloudEvents_", "ce-", "ce_", "CE-"])
def test_binary_events(prefix: str) -> None:
    headers = {f"{prefix}{name}": value for name, value in EVENT.items()} | {"other": 1}
    reader = CloudEvents(arguments={"data": "data"})
    assert reader(delivered({"a": 1}, headers=headers, content_type="application/json")).arguments == {"data": {"a": 1}}
    assert reader(delivered(b"hi", headers=headers, content_type="text/plain")).arguments == {"data": "hi"}
    assert reader(delivered(b"\xff", headers=headers, content_type="image/png")).arguments == {"data": b"\xff"}
    assert reader(delivered(b"", headers=headers)).arguments == {}
    with pytest.raises(Unreadable):
        reader(delivered(b"x", headers=headers, content_type="application/json"))


@pytest.mark.parametrize("name", ["id", "source", "specversion", "type"])
@pytest.mark.parametrize("value", [None, "", 7])
def test_event_without_a_required_attribute_is_rejected(name: str, value: Any) -> None:
    with pytest.raises(Unfit):
        CloudEvents()(delivered(EVENT | {name: value, "data": {}}))


def test_event_ids_of_different_sources_do_not_collide() -> None:
    one = CloudEvents()(delivered(EVENT | {"source": "a|b", "id": "c", "data": {}}))
    other = CloudEvents()(delivered(EVENT | {"source": "a", "id": "b|c", "data": {}}))
    assert (one.id, other.id) == ("a%7Cb|c", "a|b|c")


@pytest.fixture
def harness() -> Harness:
    app = Celery("told", broker="memory://", set_as_current=False)
    made = Harness(app, service="told", database_url="postgresql://u@127.0.0.1:1/none")

    @made.job(name="told", shared=False)
    def told(session: Session, item: str, count: int = 1) -> None: ...

    made.told = told  # type: ignore[attr-defined]
    return made


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"name": "a b"}, "the name must be"),
        ({"queue": ""}, "name of a queue"),
        ({"queue": 7}, "name of a queue"),
        ({"queue": Queue("")}, "needs a name"),
        ({"queue": Queue("x"), "routing_keys": ["a"]}, "has its own bindings"),
        ({"routing_keys": ["a"]}, "requires exchange="),
        ({"exchange": "e", "routing_keys": "a"}, r"Expected a list: \['a'\]"),
        ({"exchange": "e"}, "needs routing_keys="),
        ({"exchange": "e", "exchange_type": "topics"}, "one of: direct"),
        ({"read": 7}, "Pass Fields"),
        ({"read": Fields}, "Pass Fields"),
        ({"read": lambda m: Incoming(id="1"), "job": print}, "is not a job of this app"),
        ({"read": "CloudEvents"}, "Pass Fields"),
    ],
)
def test_invalid_source_is_rejected(harness: Any, options: dict[str, Any], words: str) -> None:
    with pytest.raises(UsageError, match=words):
        harness.source(**({"name": "s", "job": harness.told, "queue": "q"} | options))
    assert harness.sources == {}


def test_invalid_paths_and_arguments_are_rejected(harness: Any) -> None:
    for wrong in ("header.x", "", "headers", "headers.", 7, "attributes.id"):
        with pytest.raises(UsageError, match="or a path that begins"):
            Fields(id=wrong)  # type: ignore[arg-type]
    with pytest.raises(UsageError, match="without_id"):
        Fields(without_id="no")  # type: ignore[arg-type]
    with pytest.raises(UsageError, match="cannot be the name"):
        Fields(arguments={"a b": "body"})
    with pytest.raises(UsageError, match="no parameter 'itm'"):
        harness.source("s", job=harness.told, queue="q", read=Fields(arguments={"itm": "body"}))
    with pytest.raises(UsageError, match="'item' of told has no path"):
        harness.source("s", job=harness.told, queue="q", read=CloudEvents(arguments={"count": "data"}))


def test_conflicting_sources_are_rejected(harness: Any) -> None:
    harness.source("s", job=harness.told, queue="q")
    with pytest.raises(UsageError, match="named 's' already"):
        harness.source("s", job=harness.told, queue="other")
    with pytest.raises(UsageError, match="already read by the source 's'"):
        harness.source("t", job=harness.told, queue="q")
    with pytest.raises(ConfigError, match=r"no source 'x'. Its sources: s"):
        chosen_sources(harness, ["x"])
    assert [source.name for source in chosen_sources(harness)] == ["s"]
    harness.source("celery", job=harness.told, queue="celery")
    with pytest.raises(ConfigError, match="the workers read as well"):
        chosen_sources(harness)
