"""kombu's transport class: a connection passes what its pump has fetched to the consumers."""

import selectors
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import Any

import sqlalchemy
from kombu.transport import virtual

from harness.brokers.postgresql import APP_OPTION, SCHEME, check_url, get_send_timeout, is_postgresql
from harness.core.errors import ConfigError
from harness.db.database import call_reconnecting
from harness.db.errors import DatabaseUnavailable
from harness.db.pooling.idle import IdleCloser
from harness.runtime import Runtime
from harness.schema import capabilities
from harness.schema.tables import tables_of
from harness.store.django_tests import is_testing
from harness.transport.broadcasts import Broadcasts, Payload
from harness.transport.channel import STORED_QUEUE, Channel
from harness.transport.pump import Doorbell, Pump
from harness.transport.sending import require_connection
from harness.worker.sidecars.process import is_worker


@contextmanager
def _advising_tests() -> Iterator[None]:
    """Tell a Django test that has no PostgreSQL database how to send a task."""
    try:
        yield
    except ConfigError as error:
        if not is_testing():
            raise
        raise type(error)(
            f"{error} With {SCHEME}://, sending a task writes to PostgreSQL. To send nothing in these tests, set "
            'CELERY_BROKER_URL = "memory://" in their settings.'
        ) from error


class Transport(virtual.Transport):
    """A connection. It starts a `Pump` when it begins to consume."""

    Channel = Channel
    can_parse_url = True
    driver_type = SCHEME
    driver_name = "postgresql"
    connection_errors = (*virtual.Transport.connection_errors, DatabaseUnavailable)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(("direct", "topic", "fanout"))
    )

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.tags = count(1)
        self.temporary_queues: set[str] = set()
        self._positions: dict[str, int] = {}
        self._pump: Pump | None = None
        self._ready: deque[Callable[[], None]] = deque()
        self._doorbell: Doorbell | None = None
        self._hub: Any = None
        self._declared_queues = 0
        self._deliveries = 0

    def driver_version(self) -> str:
        return sqlalchemy.__version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return f"{SCHEME}://"

    @property
    def harness(self) -> Runtime:
        wanted = self.client.transport_options.get(APP_OPTION)
        found = [each for each in Runtime.instances() if wanted in (None, id(each.app))]
        if len(found) > 1:
            found = [each for each in found if is_postgresql(each.app.conf)]
        if len(found) != 1:
            raise ConfigError(
                f"{SCHEME}:// needs one app with a Harness, and this process has {len(found)}. Import the app, and "
                "open the connection with app.connection()."
            )
        return found[0]

    def establish_connection(self) -> Transport:
        check_url(self.client.hostname)
        if Pump.of_worker(self.harness) is None:  # a worker's event loop opens connections for its replies
            with _advising_tests():
                if not is_worker() and self.harness.database.keep_overflow():  # threads that send at once reuse them
                    IdleCloser(self.harness.database, keep=self.harness.settings.pool_size)
                require_connection(self.harness)
                self.call(self._check_tables)
        super().establish_connection()
        return self

    def call[T](self, operation: Callable[[], T]) -> T:
        """Query in the caller's thread, within the sender's timeout."""
        return call_reconnecting(operation, get_send_timeout(self.harness.app.conf))

    def _check_tables(self) -> None:
        tables = tables_of(self.harness.settings.schema_name)
        with self.harness.database.autocommit("check_transport") as sql:
            sql.first_row("SELECT 1", {})
            for table in (tables.feeds, tables.broadcasts):
                capabilities.require(sql, table, "SELECT, INSERT, UPDATE, DELETE", feature=f"{SCHEME}://")

    def declare_app_queues(self, channel: Any) -> None:
        """Learn the bindings in `task_queues`, which a broker would know from the workers."""
        if len(queues := [*self.harness.app.amqp.queues.values()]) != self._declared_queues:
            for queue in queues:
                queue(channel).declare()
            self._declared_queues = len(queues)

    @property
    def pump(self) -> Pump:
        if self._pump is None:
            self._get_doorbell()
            pump: Pump = Pump(self.harness, self.call_soon, lambda payload: self._receive(pump, payload))
            self._pump = pump
        return self._pump

    def mark_position(self, exchange: str) -> None:
        """Note the position from which the next consumer of an exchange reads, unless that is known."""
        if exchange not in self._positions:  # kombu declares a reply queue again after it has sent the request
            self._positions[exchange] = self.call(partial(Broadcasts(self.harness).read, exchange, None))[0]

    def follow_consumers(self) -> None:
        """Read the exchanges that have a consumer. An idle connection in a pool keeps neither thread nor listener."""
        wanted = {exchange for channel in self.channels for exchange in channel.get_consumed_exchanges()}
        if not wanted and not any(channel.feed for channel in self.channels):
            self._stop_pump(wait=False)
            return
        for exchange in self.pump.positions.keys() - wanted:
            del self.pump.positions[exchange]
        for exchange in wanted - self.pump.positions.keys():
            self.mark_position(exchange)
            self.pump.subscribe(exchange, self._positions.pop(exchange))
        self.pump.wake()

    def _receive(self, pump: Pump, payload: Payload) -> None:
        info = payload["properties"]["delivery_info"]
        if pump is not self._pump and info["exchange"].startswith("reply."):
            return  # a pump that is stopping has read the next request's reply, which its successor reads too
        for channel in self.channels:
            for queue in set(channel._lookup(info["exchange"], info["routing_key"])) & {*channel._active_queues}:
                if channel.takes_broadcast(queue, payload):
                    tag = {"delivery_tag": channel._next_delivery_tag()}
                    added = {"properties": payload["properties"] | tag, STORED_QUEUE: channel.choose_stored_queue()}
                    self._deliver(payload | added, queue)

    def _deliver(self, message: Payload, queue: str) -> None:
        self._deliveries += 1
        super()._deliver(message, queue)

    def call_soon(self, function: Callable[[], None]) -> None:
        """Have the thread that reads this connection call `function`."""
        self._ready.append(function)
        self._get_doorbell().ring()

    def _get_doorbell(self) -> Doorbell:
        self._doorbell = self._doorbell or Doorbell()
        return self._doorbell

    def register_with_event_loop(self, connection: Any, hub: Any) -> None:
        self._hub = hub
        hub.add_reader(self._get_doorbell().fileno(), self._on_readable)

    def _on_readable(self) -> None:
        self._get_doorbell().clear()
        for _ in range(len(self._ready)):
            if self._ready:
                self._ready.popleft()()

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Wait for a message. kombu counts each return as a reply, so one to another process must not end the wait."""
        deadline = None if timeout is None else time.monotonic() + timeout
        deliveries = self._deliveries
        while self._deliveries == deliveries:
            self._call_next(deadline)

    def _call_next(self, deadline: float | None) -> None:
        doorbell = self._get_doorbell()
        while not self._ready:
            with selectors.DefaultSelector() as selector:
                selector.register(doorbell, selectors.EVENT_READ)
                if not selector.select(deadline and max(0.0, deadline - time.monotonic())):
                    raise TimeoutError("timed out")
            doorbell.clear()
        self._ready.popleft()()
        if self._ready:
            doorbell.ring()

    def close_connection(self, connection: Any) -> None:
        if self._hub is not None:
            self._hub.remove(self._get_doorbell().fileno())
            self._hub = None
        super().close_connection(connection)
        self._stop_pump(wait=True)

    def _stop_pump(self, *, wait: bool) -> None:
        if (pump := self._pump) is not None:
            self._pump = None
            pump.stop(wait=wait)
