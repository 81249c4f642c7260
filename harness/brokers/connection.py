"""The connection over which a worker or a receiver consumes. Those that send are in `sending`."""

import logging
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Any, cast

import kombu
from kombu.exceptions import ChannelError
from kombu.transport import pyamqp, virtual
from kombu.transport import redis as kombu_redis

from harness.brokers import rabbitmq, redis, sentinel, sqs
from harness.brokers.messages import ExactMessage, NotesQueue

log = logging.getLogger("harness")


class Connection(kombu.Connection):  # type: ignore[misc]
    """kombu's, with the harness's transport in the place of each of kombu's own.

    kombu takes the transport's class from the URL, and does so again at each fail-over between several URLs. A class
    that was chosen in another way, such as Celery's setting `broker_transport`, would silently be lost then.
    """

    #: Does its event loop stand still while a job runs, or the worker ends? Then a thread sends the heartbeats.
    works_itself = False

    def get_transport_cls(self) -> Any:
        """The class for the URL that is in use."""
        return consuming(super().get_transport_cls())

    def close(self) -> None:
        """Close the connection, also a broken one: an error would end the worker.

        kombu's Redis transport hands back unacknowledged messages while it closes, and raises an AttributeError if the
        connection is gone. The broker hands them back itself when their visibility time-out is over.
        """
        try:
            self.release()
        except Exception as error:
            log.warning("the broken connection to the broker was not closed in good order: %r", error)


def to_consume(connection: Any) -> Connection:
    """A `Connection`, not open yet, with the options of an app's `connection`."""
    info = connection.info()
    # Nothing of ours is published there. A project's own consumer that answers must not wait in the event loop.
    info["transport_options"] = {**(info.get("transport_options") or {}), "confirm_publish": False}
    return Connection(**info)


@cache
def consuming(usual: Any) -> Any:
    """The transport class that consumes in the place of kombu's `usual`."""
    if issubclass(usual, kombu_redis.Transport):  # Sentinel's, too
        channel = type("Channel", (redis.Channel, usual.Channel), sentinel.channel_attributes(usual.Channel))
        return type("Transport", (redis.Transport, usual), {"Channel": channel})
    if issubclass(usual, pyamqp.Transport):  # with TLS, too
        return type("Transport", (rabbitmq.Transport, usual), {})
    if issubclass(usual, virtual.Transport):
        mixins = (sqs.MarksRedelivery, ExactMessage) if usual.driver_type == "sqs" else (ExactMessage,)
        message = type("Message", (*mixins, usual.Channel.Message), {})
        channel = type("Channel", (NotesQueue, usual.Channel), {"Message": message})
        return type("Transport", (usual,), {"Channel": channel})
    return usual


def acknowledged_together(channel: Any) -> AbstractContextManager[None]:
    """Send the acknowledgements of this block together at its end, where the broker's channel is one of ours."""
    together: Any = getattr(channel, "acknowledged_together", nullcontext)
    return cast(AbstractContextManager[None], together())


def waiting_in(channel: Any, queue: str) -> int:
    """How many messages wait in a queue; 0 if it is not there. A Redis-protocol broker has no empty ones."""
    try:
        return int(channel.queue_declare(queue, passive=True).message_count)
    except ChannelError as error:
        if str(error.reply_code) != "404":
            raise
        return 0
