"""Assemble and run the relay of an app, as a worker's sidecar or on its own."""

import hashlib
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial

from harness.arguments import marks
from harness.brokers.messages import SENT_AT, SENT_IN, decode_payload, parse_timestamp
from harness.brokers.postgresql import is_postgresql
from harness.brokers.publisher import Publisher
from harness.canvas.builtins import BUILTIN_JOBS
from harness.canvas.callbacks import has_callbacks
from harness.core.errors import ConfigError, Unrecorded
from harness.core.ids import uuid7_time
from harness.core.text import masked
from harness.db.database import IDLE_TIMEOUT
from harness.db.errors import DatabaseUnavailable
from harness.delivery.executor import Executor
from harness.delivery.types import Delivery
from harness.failures.failure import Failure, Kind, Reason
from harness.observe.reports import build_event
from harness.outcomes.outcome import Dead
from harness.relay.catalog import Catalog
from harness.relay.dispatcher import InboxDispatcher, LeaseTerms, Outlet, Rejected
from harness.relay.loop import Relay
from harness.relay.orphaned_leases import ABANDONED_AFTER
from harness.relay.prefilter import Content, Prefilter
from harness.relay.wake_up import WakeUp
from harness.runtime import Runtime, is_job
from harness.store.fence import FenceState
from harness.store.inbox import Caps, InboxRow, is_outside
from harness.worker.extensions import get_extensions
from harness.worker.sidecars.external_queues import ExternalQueues, Misrouted
from harness.worker.sidecars.forwarder import Forwarder
from harness.worker.sidecars.process import stop_on_signals

#: Seconds for which the relay of a service without jobs keeps listening after it has published a new row.
LISTEN_FOR = 300.0


def run_relay(harness: Runtime, pulse: Callable[[bool], None] = lambda succeeded: None) -> None:
    """Run the relay until SIGTERM or SIGINT."""
    if is_postgresql(harness.app.conf):
        raise ConfigError("With harness:// there is no broker to relay to. Workers lease the rows themselves.")
    stop = stop_on_signals()
    harness.database.idle_timeout = ABANDONED_AFTER  # other relays skip the rows that this one has locked
    build_relay(harness).run(stop, pulse)


def run_relay_thread(harness: Runtime, worker: str, pulse: Callable[[bool], None], stop: threading.Event) -> None:
    """Run the relay of an app without jobs until `stop` is set. It only polls while it expects nothing but replays."""
    IDLE_TIMEOUT.set(ABANDONED_AFTER)
    settings = harness.settings
    catalog = Catalog(settings.schema_name, settings.service)
    relay = build_relay(harness, catalog)

    def expects_rows() -> bool:
        has_senders = settings.external_queues or catalog.jobs.difference(BUILTIN_JOBS)
        return bool(has_senders) or time.monotonic() - relay.arrived_at < LISTEN_FOR

    relay.expects_rows = expects_rows
    relay.run(stop, pulse)


def build_relay(harness: Runtime, catalog: Catalog | None = None) -> Relay:
    """Build the relay for the harness's service. It connects on first use."""
    settings = harness.settings
    catalog = catalog or Catalog(settings.schema_name, settings.service)
    outlet = build_outlet(harness, catalog)
    terms = build_lease_terms(harness, catalog)
    prefilter = build_prefilter(harness)
    forwarder = Forwarder(harness)
    return Relay(
        InboxDispatcher(harness.database, harness.store, settings.service, outlet, harness.events, terms, prefilter),
        batch=settings.relay_batch,
        poll=settings.relay_poll,
        run_lease=settings.run_lease,
        refresh=catalog.refresh,
        wake=WakeUp(harness.database, settings.schema_name, settings.service) if settings.notify else None,
        forward=forwarder,
        outbox=forwarder.progress,
    )


def build_outlet(harness: Runtime, catalog: Catalog) -> Outlet:
    """Build the outlet to the app's broker."""
    publisher = Publisher(harness.app)
    external = ExternalQueues(harness, publisher)
    return Outlet(
        external,
        connect=publisher.open,
        outside=lambda row: is_outside(row) or external.holds(row) or _is_plain_task(harness, catalog, row),
        dead_letter=partial(_record_rejection, harness),
    )


def build_lease_terms(harness: Runtime, catalog: Catalog) -> LeaseTerms:
    """Build the terms on which the rows of the harness's service are leased."""
    settings = harness.settings
    own_caps = cache(partial(get_caps, harness))
    return LeaseTerms(
        lease=settings.lease,
        longest_lease=settings.lease_longest,
        highest_first=harness.highest_first,
        caps=lambda: _merge_caps(catalog.caps, own_caps(), settings.max_in_flight),
    )


def get_caps(harness: Runtime) -> dict[str, int | None]:
    """Return the `max_in_flight` of each of the app's jobs, by consumer."""
    jobs = sorted(harness.jobs().values(), key=lambda job: job.max_in_flight is not None)  # jobs may share a consumer
    return {job.consumer: job.max_in_flight for job in jobs}


def _merge_caps(others: dict[str, int | None], own: dict[str, int | None], default: int | None) -> Caps:
    return Caps({consumer: cap for consumer, cap in (others | own).items() if cap is not None}, default)


def _is_plain_task(harness: Runtime, catalog: Catalog, row: InboxRow) -> bool:
    """Return whether the row is for a plain task that was unknown to the worker that stored it.

    Being a plain task here is not enough: during a rollout, newer workers may already run it as a job.
    """
    task = harness.app.tasks.get(row.task)
    is_plain = row.task in catalog.plain_tasks if task is None else not is_job(task)
    if not is_plain or row.consumer != f"{row.service}/{row.task}":
        return False
    if row.failures:
        return all(failure["kind"] == Kind.unknown_task for failure in row.failures)
    if row.letter_id is None:
        return False
    with harness.database.begin("read_dead_letter", row.job_id) as session:
        dead_letter = harness.store.dead_letters.get(session, row.service, row.letter_id)
    return dead_letter is not None and dead_letter.reason == Reason.unknown_task


def list_relay_abilities(harness: Runtime) -> frozenset[str] | None:
    """Return the broker to which this worker's relay would publish, since each broker needs a relay."""
    is_off = harness.settings.relay == "off" and not is_postgresql(harness.app.conf)
    return None if is_off else frozenset([identify_broker(harness)])


def identify_broker(harness: Runtime, place: str | None = None) -> str:
    """Return a digest of the app's broker, or of a `place` that is read through it."""
    conf = harness.app.conf
    broker = f"{masked(str(conf.broker_write_url))} {(conf.broker_transport_options or {}).get('global_keyprefix')}"
    text = broker if place is None else f"{broker} {place}"
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:16]


def _record_rejection(harness: Runtime, row: InboxRow, error: Rejected) -> bool:
    """Record the dead letter and release the row's ordering key. Return False if the row has to stay."""
    delivery = Delivery(row.arrival, row.generation, worker="relay", ordered=row.ordering_key if row.position else None)
    context = harness.build_context(delivery, harness.jobs().get(row.task))
    context.timeouts = replace(context.timeouts, outage_hold=0.0)
    failure = Failure(Kind.broker, "BrokerRejected", str(error), fingerprint=f"{row.task}:rejected")
    if isinstance(error, Misrouted):
        failure = error.failure
    try:
        with harness.database.begin("rejection") as session:
            fence = harness.store.fence.get(session, row.key)
        if fence is not None and fence.state in (FenceState.DONE, FenceState.DEAD):
            return False  # the row is the only record of callbacks that were not sent
        outcome = Executor(context, failure).run()
    except DatabaseUnavailable, Unrecorded:
        return False
    harness.report(build_event(row.arrival, outcome))
    return isinstance(outcome, Dead)


def build_prefilter(harness: Runtime) -> Prefilter:
    """Build the prefilter for the harness's service."""
    service = harness.settings.service
    filters = get_extensions(harness).relay_filters
    read = partial(_read, harness)
    return Prefilter(harness.database, harness.store, service, harness.jobs, read, filters, harness.highest_first)


def _read(harness: Runtime, row: InboxRow) -> Content:
    args, kwargs, embed = decode_payload(row.message, harness.accepts)
    args, kwargs = marks.attach(args, kwargs, embed)
    headers = row.message.headers
    sent_at = parse_timestamp(headers.get(SENT_AT)) or uuid7_time(row.job_id)
    is_plain = not (has_callbacks(embed or {}) or any(map(headers.get, ("expires", "eta", SENT_IN))))
    return Content((tuple(args), dict(kwargs)), sent_at, is_plain)
