"""A stored message is published as it was sent."""

import pytest
from kombu import Producer, Queue

from harness.arguments.message import Message
from harness.brokers.capture import Captured
from harness.brokers.outbox import publish_stored, with_route
from tests.rigs.workers import client, until


@pytest.mark.rabbitmq
def test_message_that_came_from_rabbitmq_can_be_published_again(rabbitmq_url):
    headers, queue = {"task": "pay", "id": "order-1"}, Queue("jobs")
    received = Message(b"[]", "application/json", "utf-8", headers, {"application_headers": headers}, "jobs")
    with client(rabbitmq_url) as app, app.connection_for_write() as connection:
        stored = with_route(Captured("pay", received, "", "jobs", [queue], None))
        publish_stored(app, Producer(connection.default_channel), stored)
        assert until(lambda: queue(connection.default_channel).get(no_ack=True)).headers == headers
