"""The receiver process, standalone or as a worker's child. It runs one `Receiver` thread per subscription."""

import logging
import os
import platform
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from harness.core.text import masked
from harness.core.tracers import untraced
from harness.features.sources.intake import Intake, compute_backoff, should_log
from harness.features.sources.queues import QueueSubscription
from harness.features.sources.source import chosen_sources
from harness.features.sources.subscription import Source, Subscription, worker_name
from harness.runtime import Runtime
from harness.store.monitoring.heartbeats import RECEIVER, HeartbeatSender, receiver_name
from harness.worker.sidecars.process import stop_on_signals
from harness.worker.sidecars.relay import identify_broker

log = logging.getLogger("harness")

#: Seconds to wait for a message when idle, and when others are ready to be stored.
IDLE_WAIT = 0.5
BATCH_WAIT = 0.005
#: Seconds allowed for storing held messages at shutdown.
GRACE = 5.0
#: Seconds without a successful pass after which one subscription makes the whole receiver count as failing.
STUCK_AFTER = 10.0


def run_receiver(harness: Runtime, names: Sequence[str] = (), pulse: Callable[[bool], None] = lambda _: None) -> None:
    """Receive in the foreground until SIGTERM or SIGINT."""
    stop = stop_on_signals()
    chosen = subscriptions(harness, chosen_sources(harness, names))
    joint = JointPulse(pulse, len(chosen))
    first, *others = (Receiver(harness, each, partial(joint, number)) for number, each in enumerate(chosen))
    threads = [threading.Thread(target=_run_in_thread, args=(other, stop)) for other in others]
    for thread in threads:
        thread.start()
    try:
        first.run(stop)
    finally:
        stop.set()
        for thread in threads:
            thread.join()


class JointPulse:
    """Report the passes of several subscriptions as one, so that a working one does not hide one that is stuck."""

    def __init__(self, pulse: Callable[[bool], None], count: int) -> None:
        self._pulse = pulse
        self._succeeded_at = [time.monotonic()] * count

    def __call__(self, number: int, succeeded: bool) -> None:
        now = time.monotonic()
        if succeeded:
            self._succeeded_at[number] = now
        self._pulse(succeeded and now - min(self._succeeded_at) < STUCK_AFTER)


def _run_in_thread(receiver: Receiver, stop: threading.Event) -> None:
    try:
        receiver.run(stop)
    finally:
        stop.set()  # exit rather than continue without one source


def subscriptions(harness: Runtime, sources: Sequence[Source]) -> list[Subscription]:
    """Return one subscription for all the sources' queues, then one for each origin."""
    queues = QueueSubscription(harness, sources, worker_name(), harness.settings.receive_batch)
    others = [source.origin.subscribe(harness, source) for source in sources if source.origin is not None]
    return [queues, *(other for other in others if other is not None)]


class Receiver:
    """Ingest one subscription. Any number of receivers may run concurrently."""

    def __init__(
        self, harness: Runtime, subscription: Subscription, pulse: Callable[[bool], None] = lambda _: None
    ) -> None:
        self.subscription = subscription
        self._pulse = pulse
        self.intake = Intake(harness, subscription, worker_name(), harness.settings.receive_batch)
        self.heartbeats = ReceiverHeartbeats(harness)

    @untraced()
    def run(self, stop: threading.Event) -> None:
        """Receive until `stop` is set, waiting out database and broker outages."""
        failures = 0
        while not stop.is_set():
            try:
                # Fetch nothing during an outage: returned messages count towards the queue's delivery limit.
                if self.subscription.holds and not self.intake.wait_for_database(stop):
                    return
                self.subscription.open()
                self._serve(stop)
            except Exception as error:
                self._pulse(False)
                failures = 0 if self.subscription.ready else failures + 1
                if should_log(failures):
                    text = masked(f"{type(error).__name__}: {error}")[:300]
                    log.warning("receive: the broker is unavailable, retrying: %s", text)
                stop.wait(compute_backoff(failures))
            finally:
                self._close()

    def _serve(self, stop: threading.Event) -> None:
        subscription = self.subscription
        intake = self.intake
        known: Sequence[Source] = ()
        while not stop.is_set():
            intake.held += subscription.read(intake.held, BATCH_WAIT if intake.due() else IDLE_WAIT)
            if (ready := subscription.ready) and ready != known:
                names = ", ".join(f"{source.name} ({source.place})" for source in ready)
                log.info("receive: ready, receiver pid=%d reads from %s", os.getpid(), names)
            known = ready
            self.heartbeats.send(source.name for source in ready)
            intake.settle()
            self._pulse(True)
        subscription.end()
        intake.finish(GRACE)

    def _close(self) -> None:
        """Return the held messages for redelivery and disconnect."""
        try:
            self.intake.requeue_all()
        except Exception as error:
            log.debug("receive: could not return the held messages: %r", error)
        self.subscription.close()


class ReceiverHeartbeats:
    """Send one heartbeat for each source that is being consumed."""

    def __init__(self, harness: Runtime) -> None:
        self.harness = harness
        self._sender: HeartbeatSender | None = None

    def send(self, sources: Iterable[str]) -> None:
        """Write the heartbeats if they are due or the sources have changed. Never raises."""
        host = platform.node() or "?"
        names = tuple(sorted(receiver_name(source, host) for source in sources))
        if self._sender is None or self._sender.names != names:
            harness = self.harness
            self._sender = HeartbeatSender(
                harness.database, harness.store.heartbeats, harness.settings.service, RECEIVER, *names
            )
        if names:
            self._sender.send()


def list_receiver_abilities(harness: Runtime) -> frozenset[str] | None:
    """Return the sources that this worker's receiver would read, or None if it runs no receiver."""
    if harness.settings.receive == "off" or not harness.sources:
        return None
    return frozenset(f"{name} {identify_broker(harness, str(each.place))}" for name, each in harness.sources.items())
