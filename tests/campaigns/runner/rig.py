"""The servers, workers and load of one run."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import cached_property
from math import inf
from typing import Any
from urllib.parse import urlsplit

from tests.campaigns.runner.brokers import Broker, NoBroker, get_broker
from tests.campaigns.runner.command import Run
from tests.campaigns.runner.fleet import Fleet
from tests.rigs.proxy import Proxy
from tests.rigs.servers import TEMPLATE, Postgres, with_database
from tests.rigs.workers import State, Worker

#: Seconds between the lines that say how many jobs remain.
LOG_EVERY = 10.0


class Rig(ExitStack):
    """A private PostgreSQL, a broker, workers and load threads. Each starts on first use, and ends with the rig.

    Servers and workers must be started from the main thread.

    Args:
        private_broker: Give the broker a server of its own, so that it can be restarted.
        postgres_settings: Settings of the PostgreSQL server.
    """

    def __init__(self, run: Run, *, private_broker: bool = True, **postgres_settings: str) -> None:
        super().__init__()
        self.run, self.workers = run, Fleet()
        #: Set when the load has to end.
        self.over = threading.Event()
        self._private_broker, self._postgres_settings = private_broker, postgres_settings
        self._threads: list[threading.Thread] = []
        self._errors: list[Exception] = []

    def __exit__(self, *details: Any) -> bool | None:
        """End the load and the workers before the servers that they use."""
        self.callback(self.workers.close)
        self.callback(self._join)
        self.over.set()
        return super().__exit__(*details)

    @cached_property
    def postgres(self) -> Postgres:
        server = self.run.servers.own_postgres(**self._postgres_settings)
        self.callback(self.run.servers.discard, server)
        return server

    @cached_property
    def database(self) -> str:
        """The URL of the migrated database."""
        return with_database(self.postgres.url, TEMPLATE)

    @cached_property
    def state(self) -> State:
        """A direct connection, for the checks."""
        return self.enter_context(closing(State(self.database)))

    @cached_property
    def broker(self) -> Broker:
        broker = get_broker(self.run.broker)(self.run.servers, private=self._private_broker)
        return self.enter_context(closing(broker.use(self.database) if isinstance(broker, NoBroker) else broker))

    @cached_property
    def database_proxy(self) -> Proxy:
        return self.enter_context(closing(Proxy(self.database)))

    @cached_property
    def broker_proxy(self) -> Proxy | None:
        """None for a broker that has no address of its own."""
        return self.enter_context(closing(Proxy(self.broker.url))) if urlsplit(self.broker.url).hostname else None

    def add_worker(self, make: type[Worker], broker: str, database: str, **options: Any) -> Worker:
        """Add a worker, which `workers.start()` starts."""
        self.workers.append(make(broker, database, self.run.folder / f"worker{len(self.workers)}.log", **options))
        return self.workers[-1]

    def restart_database(self, *, kill: bool = True, downtime: float = 0.0) -> None:
        """Stop or kill PostgreSQL, and start it again after `downtime` seconds."""
        (self.postgres.kill if kill else self.postgres.stop)()
        time.sleep(downtime)
        self.postgres.start()
        self.database_proxy.aim(self.postgres.url)

    def restart_broker(self, *, kill: bool = True, downtime: float = 0.0) -> None:
        """Stop or kill the broker's private server, and start it again after `downtime` seconds."""
        assert self.broker.server is not None, "only a private server can be restarted"
        (self.broker.server.kill if kill else self.broker.server.stop)()
        time.sleep(downtime)
        self.broker.start()
        if self.broker_proxy:
            self.broker_proxy.aim(self.broker.url)

    def start_load(self, send: Callable[..., None], *arguments: Any) -> None:
        """Call `send` in a thread. It must return soon after `over` is set."""

        def run() -> None:
            try:
                send(*arguments)
            except Exception as error:
                self._errors.append(error)

        self._threads.append(threading.Thread(target=run, name="load", daemon=True))
        self._threads[-1].start()

    @property
    def is_loading(self) -> bool:
        return any(thread.is_alive() for thread in self._threads)

    def wait_for_load(self) -> None:
        """Wait for the load's threads to return. Raise the error of one that failed, which makes the run void."""
        self._join()
        if self._errors:
            raise self._errors[0]

    def drain(self, count_remaining: Callable[[], int], **limits: float) -> None:
        """Run `watch` to its end."""
        deque(self.watch(count_remaining, **limits), maxlen=0)

    def watch(
        self,
        count_remaining: Callable[[], int],
        *,
        quiet: float,
        longest: float = inf,
        rest: float = 0.0,
        every: float = 0.2,
        log_every: float = LOG_EVERY,
    ) -> Iterator[int]:
        """Yield the number of remaining jobs every `every` seconds, until it has been 0 for `rest` seconds.

        Give up when it has not reached a new low for `quiet` seconds, or after `longest`. The campaign's check then
        reports the jobs that are left.
        """
        began = progressed = busy = logged = time.monotonic()
        fewest = inf
        while True:
            remaining, now = count_remaining(), time.monotonic()
            if remaining < fewest:
                fewest, progressed = remaining, now
            if remaining:
                busy = now
            if now - logged > log_every:
                logged = now
                self.run.log(f"{remaining} jobs remain")
            yield remaining
            if (not remaining and now - busy >= rest) or now - progressed > quiet or now - began > longest:
                return
            time.sleep(every)

    def _join(self) -> None:
        for thread in self._threads:
            thread.join(120)
