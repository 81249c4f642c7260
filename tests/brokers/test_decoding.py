"""A message that the harness decodes by itself gives the same result as in kombu."""

import pytest
from kombu import serialization
from kombu.transport import virtual

from harness.brokers.messages import ExactMessage

JSON = "application/json"


class Message(ExactMessage, virtual.Message):
    pass


class Channel:
    def decode_body(self, body, encoding):
        return body


def decode(kind, body, accept):
    properties = {"delivery_tag": "1", "delivery_info": {}}
    envelope = {"body": body, "content-type": JSON, "content-encoding": "utf-8", "properties": properties}
    message = kind(envelope, channel=Channel())
    message.accept = accept
    try:
        return repr(message.payload)
    except Exception as error:
        return type(error)


@pytest.mark.parametrize("accept", [None, {JSON}, {"application/x-yaml"}])
@pytest.mark.parametrize(
    "body",
    [
        '[[1.5, NaN], {"a": "é"}, {}]',
        '[{"__type__": "decimal", "__value__": "1.10"}]',
        '[{"\\u005f_type__": "decimal", "__value__": "1.10"}]',
        '[{"__type__": "unknown", "__value__": 1}]',
        "[1,",
        pytest.param("[" * 100_000, id="deep"),
    ],
)
def test_json_is_decoded_as_by_kombu(body, accept):
    assert decode(Message, body, accept) == decode(virtual.Message, body, accept)


def test_applications_own_json_decoder_is_used(monkeypatch):
    monkeypatch.setitem(serialization.registry._decoders, JSON, str.upper)
    assert decode(Message, '["a"]', {JSON}) == repr('["A"]')
