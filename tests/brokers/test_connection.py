"""The transport classes and options of consumer connections."""

from __future__ import annotations

from typing import Any
from zlib import decompress

import kombu
import pytest
from celery import Celery
from kombu import Consumer, Queue
from kombu.transport import pyamqp
from kombu.transport import redis as kombu_redis

from harness.brokers import rabbitmq, redis
from harness.brokers.connection import ConsumerConnection, consumer_connection, consumer_transport


@pytest.mark.parametrize(
    ("usual", "own", "kombus"),
    [
        (kombu_redis.Transport, redis.RedisChannel, kombu_redis.Channel),
        (kombu_redis.SentinelTransport, redis.RedisChannel, kombu_redis.SentinelChannel),
        (pyamqp.Transport, rabbitmq.AmqpChannel, pyamqp.Channel),
        (pyamqp.SSLTransport, rabbitmq.AmqpChannel, pyamqp.Channel),
    ],
)
def test_consumer_transport_extends_kombu_transport(usual: Any, own: Any, kombus: Any) -> None:
    made = consumer_transport(usual)
    assert issubclass(made, usual)
    assert made.default_port == usual.default_port
    channel = made.Connection.Channel if issubclass(made, pyamqp.Transport) else made.Channel
    assert issubclass(channel, own)
    assert issubclass(channel, kombus)
    assert consumer_transport(usual) is made


def test_other_virtual_transport_preserves_bytes_and_queue() -> None:
    found: list[Any] = []
    with ConsumerConnection("memory://") as connection:
        Consumer(connection.default_channel, [Queue("one", routing_key="two")], on_message=found.append).consume()
        connection.Producer().publish({"n": 1}, routing_key="one", compression="gzip")
        connection.drain_events(timeout=5)
    (message,) = found
    assert message.payload == {"n": 1}
    assert decompress(message.raw_body) == b'{"n": 1}'
    assert message.harness_queue == "one"


def test_consumer_connection_inherits_app_settings() -> None:
    urls = ["amqp://one:secret@127.0.0.1:1/shop", "amqp://two@127.0.0.1:2//"]
    app = Celery("shop", broker=urls, set_as_current=False)
    app.conf.broker_transport_options = {"read_timeout": 7}
    usual = app.connection_for_read(heartbeat=30)
    made = consumer_connection(usual)
    assert type(usual) is kombu.Connection, "the app's own connection class is unchanged"
    options = {"read_timeout": 7, "confirm_publish": False}  # the harness does not publish on this connection
    assert made.info() == {**usual.info(), "transport_options": options}
    usual.maybe_switch_next()
    made.maybe_switch_next()
    assert made.as_uri(include_password=True) == usual.as_uri(include_password=True) == "amqp://two:guest@127.0.0.1:2//"
