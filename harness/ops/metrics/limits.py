"""The samples of the metrics for limits and unique jobs."""

from collections.abc import Iterator
from datetime import timedelta

from sqlalchemy.orm import Session

from harness.features.limits.queries import LimitKeys
from harness.features.unique.queries import UniqueJobs
from harness.ops.jobs.limits import KeyUse, read_use
from harness.ops.metrics.spec import MetricSpec, Sample
from harness.runtime import Runtime

PART = "limit_keys"
_LABELS = ("service", "limit")
RUNNING = MetricSpec("harness_limit_running_jobs", PART, _LABELS, "Jobs that hold a concurrency slot of the limit.")
WAITING = MetricSpec("harness_limit_waiting_jobs", PART, _LABELS, "Jobs that wait for the limit.")
USE = MetricSpec(
    "harness_limit_use_ratio",
    PART,
    _LABELS,
    "The share of its slots or of its burst that the limit's busiest key has used, from 0 to 1.",
)
KEYS = MetricSpec(
    "harness_limit_keys",
    PART,
    (*_LABELS, "state"),
    "Keys of the limit by state. waiting: jobs wait for it; held: after `RetryLater(hold=)`; overridden.",
)
MERGED = MetricSpec(
    "harness_unique_jobs_last_hour",
    PART,
    ("service", "consumer", "outcome"),
    'Unique jobs that did not run, in the last hour. merged: into a newer one; skipped: by `while_running="skip"`.',
)
METRICS = (RUNNING, WAITING, USE, KEYS, MERGED)


def read_samples(harness: Runtime, session: Session) -> Iterator[Sample]:
    """Yield the samples of an app that has limits or unique jobs. Keys are never labels: there may be any number."""
    store = harness.store
    service = harness.settings.service
    specs = harness.jobs()
    if not any(spec.limits or spec.unique for spec in specs.values()) or not store.get(LimitKeys).exists(session):
        return
    for limit in read_use(session, store, service, specs, None):
        labels = (service, limit.name)
        yield RUNNING, labels, limit.running
        yield WAITING, labels, limit.waiting
        yield USE, labels, max(map(_get_use, limit.keys), default=0.0)
        yield KEYS, (*labels, "waiting"), sum(key.waiting > 0 for key in limit.keys)
        yield KEYS, (*labels, "held"), sum(key.held_until is not None for key in limit.keys)
        yield KEYS, (*labels, "overridden"), sum(key.override is not None for key in limit.keys)
    counts = {(spec.consumer, skipped): 0 for spec in specs.values() if spec.unique for skipped in (False, True)}
    for row in store.get(UniqueJobs).count_recent(session, service, timedelta(hours=1)):
        counts[row.consumer, row.skipped] = row.jobs
    for (consumer, skipped), jobs in counts.items():
        yield MERGED, (service, consumer, "skipped" if skipped else "merged"), jobs


def _get_use(key: KeyUse) -> float:
    slots = key.running / key.allowance.concurrency if key.allowance.concurrency else 0.0
    return min(1.0, max(slots, key.unpaid / (key.allowance.burst or 1)))
