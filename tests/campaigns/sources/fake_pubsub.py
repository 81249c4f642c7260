"""A minimal gRPC Pub/Sub server with one subscription, sufficient for Google's client library.

An unacknowledged message is redelivered after a nack, after its deadline and when its stream ends. Messages with the
same ordering key are delivered one at a time.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import grpc
from google.iam.v1 import iam_policy_pb2, policy_pb2
from google.protobuf import empty_pb2
from google.pubsub_v1 import types

SUBSCRIPTION = "projects/test/subscriptions/suite"
#: The maximum response size in bytes.
_MAX_RESPONSE_BYTES = 3_000_000


@dataclass
class _Stored:
    number: int
    message: Any
    until: float = 0.0
    """The acknowledgement deadline."""
    owner: int = 0
    deliveries: int = field(default=0)


class FakePubSub:
    """`address` is for PUBSUB_EMULATOR_HOST."""

    def __init__(self, subscription: Any = None) -> None:
        self.subscription = subscription or types.Subscription(name=SUBSCRIPTION, ack_deadline_seconds=10)
        #: If set, the status with which every streaming pull ends.
        self.refusal: grpc.StatusCode | None = None
        self._numbers = itertools.count(1)
        self._messages: dict[str, _Stored] = {}
        self._changed = threading.Condition()
        self._server = grpc.server(ThreadPoolExecutor(20))
        name = "google.pubsub.v1.Subscriber"
        calls = {
            "StreamingPull": grpc.stream_stream_rpc_method_handler(
                self._pull, types.StreamingPullRequest.deserialize, types.StreamingPullResponse.serialize
            ),
            "Acknowledge": grpc.unary_unary_rpc_method_handler(
                self._acknowledge, types.AcknowledgeRequest.deserialize, empty_pb2.Empty.SerializeToString
            ),
            "ModifyAckDeadline": grpc.unary_unary_rpc_method_handler(
                self._modify, types.ModifyAckDeadlineRequest.deserialize, empty_pb2.Empty.SerializeToString
            ),
            "GetSubscription": grpc.unary_unary_rpc_method_handler(
                lambda request, context: self.subscription,
                types.GetSubscriptionRequest.deserialize,
                types.Subscription.serialize,
            ),
        }
        #: Resource → role → members.
        self.rights: dict[str, dict[str, list[str]]] = {}
        policy = grpc.unary_unary_rpc_method_handler(
            self._policy, iam_policy_pb2.GetIamPolicyRequest.FromString, policy_pb2.Policy.SerializeToString
        )
        self._server.add_generic_rpc_handlers(
            (
                grpc.method_handlers_generic_handler(name, calls),
                grpc.method_handlers_generic_handler("google.iam.v1.IAMPolicy", {"GetIamPolicy": policy}),
            )
        )
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def publish(self, data: Sequence[bytes], ordering_key: str = "", **attributes: str) -> None:
        with self._changed:
            for one in data:
                number = next(self._numbers)
                message = types.PubsubMessage(
                    data=one,
                    message_id=str(number),
                    ordering_key=ordering_key,
                    attributes=attributes,
                    publish_time=datetime.now(UTC),
                )
                self._messages[str(number)] = _Stored(number, message)
            self._changed.notify_all()

    def left(self) -> int:
        return len(self._messages)

    def close(self) -> None:
        self._server.stop(0).wait()

    def _policy(self, request: Any, context: Any) -> Any:
        rights = self.rights.get(request.resource, {})
        return policy_pb2.Policy(
            bindings=[policy_pb2.Binding(role=role, members=members) for role, members in rights.items()]
        )

    def _pull(self, requests: Iterator[Any], context: Any) -> Iterator[Any]:
        if self.refusal is not None:
            context.abort(self.refusal, "refused")
        first, stream = next(requests), next(self._numbers)
        most, room = first.max_outstanding_messages or 1000, first.max_outstanding_bytes or 100_000_000
        threading.Thread(target=self._listen, args=(requests,), daemon=True).start()
        try:
            while context.is_active():
                with self._changed:
                    found = self._due(stream, most, room)
                    if not found:
                        self._changed.wait(0.1)
                if found:
                    yield types.StreamingPullResponse(received_messages=found)
        finally:
            with self._changed:
                for one in self._messages.values():
                    if one.owner == stream:
                        one.until = 0.0
                self._changed.notify_all()

    @staticmethod
    def _listen(requests: Iterator[Any]) -> None:
        try:
            for _ in requests:  # heartbeats
                pass
        except Exception:
            pass

    def _due(self, stream: int, most: int, most_bytes: int) -> list[Any]:
        now, found, size = time.monotonic(), list[Any](), 0
        outstanding = [one for one in self._messages.values() if one.until > now]
        keys = {one.message.ordering_key for one in outstanding} - {""}
        room = most - sum(one.owner == stream for one in outstanding)
        most_bytes -= sum(len(one.message.data) for one in outstanding if one.owner == stream)
        for ack_id, one in self._messages.items():
            if len(found) >= room or size >= min(_MAX_RESPONSE_BYTES, most_bytes):
                break
            key = one.message.ordering_key
            if one.until > now or key in keys:
                continue
            keys |= {key} - {""}
            one.until, one.owner, one.deliveries = now + 10, stream, one.deliveries + 1
            found.append(types.ReceivedMessage(ack_id=ack_id, message=one.message, delivery_attempt=one.deliveries))
            size += len(one.message.data)
        return found

    def _acknowledge(self, request: Any, context: Any) -> Any:
        if not request.ack_ids:
            context.abort(grpc.StatusCode.INVALID_ARGUMENT, "No ack ids specified.")
        with self._changed:
            for ack_id in request.ack_ids:
                self._messages.pop(ack_id, None)
            self._changed.notify_all()
        return empty_pb2.Empty()

    def _modify(self, request: Any, context: Any) -> Any:
        with self._changed:
            for ack_id in request.ack_ids:
                if ack_id in self._messages:
                    self._messages[ack_id].until = time.monotonic() + request.ack_deadline_seconds
            self._changed.notify_all()
        return empty_pb2.Empty()
