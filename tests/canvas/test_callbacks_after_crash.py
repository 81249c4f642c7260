"""A message's chain, links and errbacks are still read after its process has died."""

import json
from typing import Any

from celery import Celery

from harness import Harness
from harness.arguments.message import Message
from harness.brokers.messages import BrokerMessage
from harness.canvas.callbacks import build_request


def parse_request(body: Any, content_type: str = "application/json") -> Any:
    app = Celery("shop", broker="memory://", set_as_current=False)
    headers = {"id": "j", "task": "t"}
    message = Message(json.dumps(body).encode(), content_type, "utf-8", headers, {}, "q")
    return build_request(
        BrokerMessage(message, False), Harness(app, database_url="postgresql://nobody@127.0.0.1:1/x").accepts
    )


def test_callbacks_are_read_from_both_protocols() -> None:
    embed = {"callbacks": [{"task": "a"}], "errbacks": [{"task": "b"}], "chain": [{"task": "c"}], "chord": None}
    request = parse_request([[], {}, embed])
    assert {name: request.get(name) for name in embed} == embed
    assert parse_request({"id": "j", "task": "t", **embed}).chain == [{"task": "c"}]


def test_unaccepted_content_type_has_no_callbacks() -> None:
    request = parse_request([[], {}, {"chain": [{"task": "c"}]}], "application/x-python-serialize")
    assert (request.id, request.chain) == ("j", None)


def test_malformed_callbacks_are_dropped() -> None:
    embed = {"callbacks": "t", "errbacks": [{"task": "b"}], "chain": [{"args": []}], "chord": {"task": ["t"]}}
    request = parse_request([[], {}, embed])
    assert (request.callbacks, request.errbacks, request.chain, request.chord) == (None, [{"task": "b"}], None, None)
