"""Turn an inbox row into its message. Most tests need no relay, so this module is imported on first use."""

from celery import Celery
from kombu import Producer

from harness.brokers.messages import BrokerMessage
from harness.brokers.publisher import OneByOne, Publisher, Sender
from harness.store.inbox import InboxRow
from harness.testing.sent import RecordingProducer


def dispatched(app: Celery, row: InboxRow) -> BrokerMessage:
    """Return the message that the relay would publish for a row."""
    found: list[BrokerMessage] = []
    _Relayed(app, RecordingProducer(app, found.append))([row])
    return found[0]


class _Relayed(Publisher):
    """A relay publisher that sends through `producer` instead of connecting."""

    def __init__(self, app: Celery, producer: Producer) -> None:
        super().__init__(app)
        self._one_by_one = OneByOne(producer)

    def _open(self) -> Sender:
        return self._one_by_one
