"""Pin the internals of kombu, py-amqp and redis-py that `harness.brokers` relies on.

If a test fails, read the changed method and update the harness before updating the expected signature.
"""

from __future__ import annotations

import inspect
from types import SimpleNamespace
from typing import Any

import amqp
import kombu
import pytest
from amqp import method_framing, spec
from amqp.method_framing import frame_writer
from amqp.serialization import dumps
from kombu.transport import pyamqp, virtual
from kombu.transport import redis as kombu_redis
from redis import Redis
from redis.connection import Connection as RedisConnection

from harness.brokers import connection, rabbitmq, redis
from harness.brokers.messages import ExactMessage, RecordsQueue

#: The signatures of the methods that the harness overrides, by class.
OVERRIDDEN: dict[Any, dict[str, str]] = {
    kombu.Connection: {"get_transport_cls": "(self)", "close": "(self)"},
    kombu_redis.QoS: {
        "__init__": "(self, *args, **kwargs)",
        "ack": "(self, delivery_tag)",
        "append": "(self, message, delivery_tag)",
        "reject": "(self, delivery_tag, requeue=False)",
        "_remove_from_indices": "(self, delivery_tag, pipe=None)",
        "restore_by_tag": "(self, tag, client=None, leftmost=False)",
    },
    kombu_redis.Channel: {
        "__init__": "(self, *args, **kwargs)",
        "_get_client": "(self)",
        "_create_client": "(self, asynchronous=False)",
        "basic_consume": "(self, queue, *args, **kwargs)",
        "_brpop_start": "(self, timeout=None)",
        "_brpop_read": "(self, **options)",
        "_on_connection_disconnect": "(self, connection)",
        "_do_restore_message": "(self, payload, exchange, routing_key, pipe, leftmost=False)",
        "close": "(self)",
    },
    kombu_redis.MultiChannelPoller: {
        "get": "(self, callback, timeout=None)",
        "on_readable": "(self, fileno)",
        "maybe_refresh_binding_expiry": "(self)",
    },
    kombu_redis.Transport: {"__init__": "(self, *args, **kwargs)"},
    virtual.Message: {"__init__": "(self, payload, channel=None, **kwargs)", "serializable": "(self)"},
    virtual.Channel: {"basic_consume": "(self, queue, no_ack, callback, consumer_tag, **kwargs)"},
    kombu_redis.PrefixedStrictRedis: {
        "__init__": "(self, *args, **kwargs)",
        "parse_response": "(self, connection, command_name, **options)",
    },
    Redis: {"parse_response": "(self, connection, command_name, **options)"},
    pyamqp.Message: {"__init__": "(self, msg, channel=None, **kwargs)"},
}
#: The undocumented methods that the harness calls.
CALLED: dict[Any, dict[str, str]] = {
    kombu_redis.Channel: {
        "_q_for_pri": "(self, queue, pri)",
        "_flush_brpop_reauth": "(self)",
        "conn_or_acquire": "(self, client=None)",
    },
    virtual.Channel: {
        "_lookup": "(self, exchange, routing_key, default=None)",
        "_get_message_priority": "(self, message, reverse=False)",
    },
    virtual.QoS: {"append": "(self, message, delivery_tag)"},
    virtual.Transport: {"_deliver": "(self, message, queue)"},
    amqp.Message: {"inbound_header": "(self, buf, offset=0)", "_serialize_properties": "(self)"},
}
#: The attributes of an open channel that the harness uses.
STATE = (
    "_active_queues _brpop_sent_at _closing _in_poll _queue_cycle ack_emulation active_fanout_queues closed "
    "connection.channels connection.cycle._fd_to_chan connection._callbacks connection.client connection_errors "
    "global_keyprefix handlers pool priority_steps qos.can_consume sep unacked_index_key unacked_key "
    "unacked_mutex_expire unacked_mutex_key"
)


@pytest.mark.parametrize("taken", [OVERRIDDEN, CALLED], ids=["overridden", "called"])
def test_upstream_signatures_are_unchanged(taken: dict[Any, dict[str, str]]) -> None:
    assert {cls: {name: _signature(cls, name) for name in methods} for cls, methods in taken.items()} == taken


def test_every_overridden_method_is_listed() -> None:
    for module in (connection, rabbitmq, redis):
        for cls in vars(module).values():
            if not inspect.isclass(cls) or cls.__module__ != module.__name__:
                continue
            theirs = [one for one in cls.__mro__ if not one.__module__.startswith("harness.") and one is not object]
            for name in _functions(cls):
                parent = next((one for one in theirs if name in vars(one)), None)
                if parent is not None and parent.__module__.startswith("kombu."):
                    assert name in OVERRIDDEN[parent], f"{cls.__qualname__}.{name}"
    assert {*_functions(RecordsQueue)} == {"basic_consume"}
    assert {*_functions(ExactMessage)} - {"_unpack"} == {"__init__", "_decode", "serializable"}


def test_redis_channel_has_expected_attributes(redis_url: str) -> None:
    with kombu.Connection(redis_url) as plain:
        channel: Any = plain.default_channel
        for path in STATE.split():
            found = channel
            for name in path.split("."):
                assert hasattr(found, name), f"{path}: {name}"
                found = getattr(found, name)
        assert channel.handlers["BRPOP"] == channel._brpop_read
        assert type(plain.transport.cycle) is kombu_redis.MultiChannelPoller
        assert isinstance(kombu_redis.Channel.active_queues, property)


def test_redis_connection_has_expected_parameters() -> None:
    assert "push_request" in inspect.signature(RedisConnection.read_response).parameters
    assert "check_health" in inspect.signature(RedisConnection.send_packed_command).parameters
    assert "timeout" in inspect.signature(RedisConnection.can_read).parameters
    assert callable(RedisConnection.pack_commands)


def test_amqp_accepts_custom_frame_handler() -> None:
    parameters = inspect.signature(amqp.Connection).parameters
    assert parameters["frame_handler"].default is method_framing.frame_handler
    assert "auto_decode" in inspect.signature(amqp.Channel).parameters
    assert pyamqp.Transport.Connection.Channel is pyamqp.Channel


def _signature(cls: Any, name: str) -> str:
    signature = inspect.signature(getattr(cls, name))
    plain = [one.replace(annotation=inspect.Parameter.empty) for one in signature.parameters.values()]
    return str(signature.replace(parameters=plain, return_annotation=inspect.Signature.empty))


def _functions(cls: type) -> list[str]:
    """Return the names of the functions that `cls` defines, without those that Python adds."""
    added = ("__subclasshook__", "__annotate_func__")
    return [name for name, value in vars(cls).items() if inspect.isfunction(value) and name not in added]


def test_batched_acks_match_py_amqp_frames() -> None:
    written: list[bytes] = []
    link = SimpleNamespace(frame_max=131_072, write=lambda data: written.append(bytes(data)), bytes_sent=0)
    write = frame_writer(link, link)
    for tag in (7, 2**40):
        write(1, 3, spec.Basic.Ack, dumps("Lb", (tag, False)), None)
    channel: Any = object.__new__(rabbitmq.AmqpChannel)
    channel.channel_id, channel.connection = 3, SimpleNamespace(transport=link)
    with channel.batched_acks():
        channel.basic_ack(7)
        channel.basic_ack(2**40)
    *single, together = written
    assert together == b"".join(single)
