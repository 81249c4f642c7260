"""Raise the prefetch count while jobs are short, so that bundles can fill.

Celery's fixed count suits long jobs, because other workers cannot take a prefetched message.
"""

from typing import Any

from harness.worker.prefetch import ResubscribingQoS

#: Seconds of work that may wait for each process.
AHEAD = 0.1
#: Seconds assumed for a message that cannot be bundled.
UNKNOWN = 1.0
#: Messages between adjustments.
EVERY = 32


class Prefetch:
    """Adjust the consumer's prefetch count, never below the configured one."""

    def __init__(self, consumer: Any) -> None:
        self.consumer = consumer
        #: Expected seconds per message. Rises immediately and decays slowly.
        self.work = UNKNOWN
        self.received = self.extra = 0

    def note(self, seconds: float, bundle_size: int) -> None:
        """Account for a received message, given its expected duration and its maximum bundle size."""
        self.work = max(seconds, self.work + (seconds - self.work) / 16)
        self.received += 1
        if self.received % EVERY == 0:
            self._adjust(bundle_size)

    def _adjust(self, bundle_size: int) -> None:
        consumer = self.consumer
        usual = consumer.initial_prefetch_count
        processes = consumer.pool.num_processes
        if not usual or consumer.app.conf.get("worker_disable_prefetch"):
            return
        most = max(0, 2 * bundle_size * processes - usual)
        wanted = max(0, min(most, int(AHEAD * processes / self.work) - usual))
        qos = consumer.qos
        before = consumer.qos.value
        if wanted > 1.5 * self.extra or wanted == most > self.extra:  # any less would leave a bundle half empty
            qos.increment_eventually(wanted - self.extra)
            self.extra += qos.value - before  # `worker_eta_task_limit` may have allowed less
        elif wanted < self.extra / 1.5:
            qos.decrement_eventually(min(self.extra - wanted, max(0, before - usual)))
            self.extra = wanted
        if isinstance(qos, ResubscribingQoS):
            qos.extra = self.extra
