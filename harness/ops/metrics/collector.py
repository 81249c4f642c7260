"""Prometheus metrics for a service's tables and queues, read at scrape time. Requires the `metrics` extra."""

import asyncio
import logging
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any
from wsgiref.simple_server import WSGIServer

from prometheus_client import CollectorRegistry, make_asgi_app, make_wsgi_app, start_http_server
from prometheus_client.core import Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.brokers.connection import get_queue_length
from harness.brokers.postgresql import is_postgresql
from harness.core.forks import PerProcess, after_fork
from harness.core.quoting import escape
from harness.core.text import masked, summarize_error
from harness.core.tracers import untraced
from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable
from harness.failures.failure import Reason
from harness.ops.alerts.alert import NO_BROKER, STALL_KINDS
from harness.ops.alerts.evictions import EVICTED
from harness.ops.alerts.expected import ignores_expected
from harness.ops.alerts.queries import AlertPasses, Alerts
from harness.ops.alerts.unserved import UNSERVED
from harness.ops.letters.cause_queries import Causes
from harness.ops.metrics import limits as limit_metrics
from harness.ops.metrics import queries as counts
from harness.ops.metrics.spec import MetricSpec, Sample
from harness.runtime import Runtime
from harness.store.monitoring.activity import Activity
from harness.store.monitoring.heartbeats import BEAT, RECEIVER, RELAY, WATCH, parse_receiver_name
from harness.store.ordering import MAX_COUNTED
from harness.worker.reporting.counters import OTHERS
from harness.worker.reporting.queues import get_caps, get_queue_names, measure_inbox

log = logging.getLogger("harness")

#: Seconds for which a scrape is cached.
CACHE_TTL = 3.0
#: Scrape timeout in seconds. Prometheus's default is ten.
SCRAPE_TIMEOUT = 8.0
#: Connection and statement timeouts in seconds.
CONNECT_TIMEOUT = 2
READ_TIMEOUT = 5
#: The statuses of an open dead letter. A replayed one stays open until its job succeeds.
OPEN_STATUSES = ("pending_review", "replayed")
#: Maximum age of a live worker's heartbeat, in seconds.
MAX_HEARTBEAT_AGE = 60.0
#: Maximum number of unknown consumers with their own label.
MAX_UNKNOWN_CONSUMERS = 100


DEAD_LETTERS = MetricSpec(
    "harness_dead_letters",
    "dead_letters",
    ("service", "consumer", "reason", "status"),
    "Open dead letters by status. pending_review: awaiting a decision; replayed: the job is being retried.",
)
EXPECTED = MetricSpec(
    "harness_dead_letters_expected",
    "dead_letters",
    ("service", "consumer", "reason"),
    "Pending dead letters that need no attention, because a tracked task lists the error in `throws`. "
    "Absent if there are none.",
)
SURFACED = MetricSpec(
    "harness_dead_letters_surfaced",
    "dead_letters",
    ("service", "consumer"),
    "Dead letters that are no longer replayed automatically.",
)
OLDEST_DEAD_LETTER = MetricSpec(
    "harness_dead_letters_oldest_age_seconds",
    "dead_letters",
    ("service",),
    "Age of the oldest dead letter awaiting a decision, or 0 if there is none. Excludes cancelled jobs and "
    "expected errors.",
)
INBOX = MetricSpec(
    "harness_inbox_jobs",
    "inbox",
    ("service", "consumer", "state"),
    "Jobs in the inbox by state. waiting: for a retry, an ETA, an ordering key, a lock, a limit or a pause; "
    "due: ready to be published; "
    f"overdue: due for more than {counts.OVERDUE} seconds, unless `max_in_flight` holds it back; "
    "leased: queued or running.",
)
OLDEST_JOB = MetricSpec(
    "harness_inbox_oldest_age_seconds",
    "inbox",
    ("service",),
    "Age of the oldest job in the inbox that is not paused, or 0 if there is none. "
    "Measured from the ETA for a job that has not failed.",
)
BLOCKED_KEYS = MetricSpec(
    "harness_blocked_keys", "order_places", ("service",), "Ordering keys blocked by a dead letter."
)
HEARTBEAT = MetricSpec(
    "harness_heartbeat_age_seconds",
    "presence",
    ("service", "role", "name", "host"),
    "Time since a relay, receiver or beat was last seen, or +Inf if it never was. "
    "name: the receiver's source, or the task that beat sends. It is empty for beat's own heartbeat.",
)
WORKERS = MetricSpec(
    "harness_workers",
    "presence",
    ("service",),
    "Workers that have reported in the last minute.",
)
FENCES = MetricSpec("harness_fences", "processed_jobs", ("schema",), "Estimated number of fences, across all services.")
UNSEALED = MetricSpec(
    "harness_audit_unsealed_rows",
    "audit_log",
    ("schema",),
    f"Unsealed audit log rows across all services, capped at {MAX_COUNTED}.",
)
UNSEALED_AGE = MetricSpec(
    "harness_audit_unsealed_age_seconds",
    "audit_log",
    ("schema",),
    "Age of the oldest unsealed audit log row, or 0 if there is none.",
)
KEPT_FENCES = MetricSpec(
    "harness_fences_kept_seconds",
    "processed_jobs",
    ("service",),
    "Retention of completed job IDs (`harness_processed_ttl`). Jobs must not wait this long.",
)
ALERTS = MetricSpec(
    "harness_alerts_open",
    "alert_deliveries",
    ("service", "kind"),
    "Open alerts by kind, such as cause (dead letters) or audit (a broken hash chain).",
)
STALLED = MetricSpec(
    "harness_stalled",
    "alert_deliveries",
    ("service", "kind", "name"),
    "Stopped work that has an open alert. hung: the runs of the task `name`; missed: 1 for the overdue beat entry; "
    "unattended: the messages in the queue without a worker; backlog: the overdue entries that the queue delays. "
    "A kind without alerts is 0, with an empty name.",
)
UNDELIVERED = MetricSpec(
    "harness_alerts_undelivered",
    "alert_deliveries",
    ("service", "channel"),
    "Alert notifications that are still undelivered after at least one attempt.",
)
QUEUE = MetricSpec(
    "harness_queue_messages",
    "queues",
    ("service", "queue"),
    "Messages waiting in each queue that the app routes to or a worker has consumed in the last 30 days, "
    "excluding those that a worker has fetched.",
)
SOURCE = MetricSpec(
    "harness_source_messages",
    "queues",
    ("service", "source", "queue"),
    "Source messages that are unread or, for streams, unacknowledged. Not available for webhooks or Pub/Sub.",
)
SOURCE_AGE = MetricSpec(
    "harness_source_oldest_age_seconds",
    "queues",
    ("service", "source"),
    "Age of a stream's oldest waiting entry, or how long scrapes have found a broker's dead-letter queue non-empty. "
    "0 if nothing is waiting.",
)
SUCCESS = MetricSpec(
    "harness_scrape_success",
    "",
    ("service", "part"),
    "1 if this part was read, or 0 if reading failed and its metrics are omitted.",
)
FAILURES = MetricSpec(
    "harness_scrape_failures_total", "", ("service", "part"), "Failed reads of each part since startup."
)
METRICS = (
    DEAD_LETTERS, SURFACED, OLDEST_DEAD_LETTER, INBOX, OLDEST_JOB, BLOCKED_KEYS, HEARTBEAT, WORKERS, FENCES,
    KEPT_FENCES, UNSEALED, UNSEALED_AGE, ALERTS, UNDELIVERED, QUEUE, SOURCE, SOURCE_AGE, SUCCESS, FAILURES,
    STALLED, EXPECTED, *limit_metrics.METRICS,
)  # fmt: skip
PARTS = tuple(dict.fromkeys(spec.part for spec in METRICS if spec.part))
#: The prefixes of the subjects of all alerts.
KINDS = (
    "cause",
    "causes",
    "surfaced",
    "blocked",
    "inbox",
    "stuck",
    "retrying",
    "queue",
    "silent",
    UNSERVED,
    "audit",
    "alerting",
    NO_BROKER,
    EVICTED,
    *STALL_KINDS,
)


@dataclass
class ScrapeResults:
    """A scrape's partial results: the completed parts in `read`, and `errors` for the others."""

    samples: list[Sample] = field(default_factory=list)
    read: set[str] = field(default_factory=set)
    errors: dict[str, str] = field(default_factory=dict)


class ServiceMetrics(Collector):
    """A prometheus_client collector for one service. Parts that time out are omitted and counted as failures.

    Args:
        harness: The app's harness.
    """

    def __init__(self, harness: Runtime) -> None:
        self.harness = harness
        #: The parts that the last scrape had to leave out.
        self.failing: set[str] = set()
        self._failures: Counter[str] = Counter()
        self._servers = (BackgroundQuery(TableMetrics(harness)), BackgroundQuery(QueueMetrics(harness)))
        self._lock = PerProcess(threading.Lock)
        self._cached: list[Metric] = []
        self._cached_until = -math.inf
        self._imported = False

    def describe(self) -> Iterable[Metric]:
        """Return the metric names without triggering a scrape."""
        return [spec.family() for spec in METRICS]

    def collect(self) -> Iterable[Metric]:
        """Return the metrics, at most `CACHE_TTL` seconds old."""
        with self._lock.get():
            if time.monotonic() >= self._cached_until:
                self._import_jobs()
                self._cached = self._scrape()
                self._cached_until = time.monotonic() + CACHE_TTL
            return self._cached

    def _import_jobs(self) -> None:
        """Import all jobs, which a producer may not have done."""
        if self._imported:
            return
        self._imported = True
        app = self.harness.app
        try:
            try:
                app.loader.import_default_modules()
            finally:
                app.finalize()  # two threads can deadlock if one does this while the other reads `app.tasks`
        except Exception as error:
            log.warning("metrics: jobs are missing, because a module cannot be imported: %r", error)

    def _scrape(self) -> list[Metric]:
        service = self.harness.settings.service  # outside the threads, so that invalid settings raise
        results = ScrapeResults()
        end = time.monotonic() + SCRAPE_TIMEOUT
        for server in self._servers:
            server.begin(results)
        for server in self._servers:
            server.wait(end)
        # Copy `read` before `samples`: a query that timed out may still add to both.
        read = set(results.read)
        samples = [*results.samples, *self._outcome(service, read)]
        timed_out = f"timed out after {SCRAPE_TIMEOUT:g} s"
        self._log({part: results.errors.get(part, timed_out) for part in PARTS if part not in read})
        families = {spec: spec.family() for spec in METRICS}
        for spec, labels, value in samples:
            families[spec].add_metric([_escape_controls(label) for label in labels], value)
        return [family for family in families.values() if family.samples]

    def _outcome(self, service: str, read: set[str]) -> Iterator[Sample]:
        for part in PARTS:
            self._failures[part] += part not in read
            yield SUCCESS, (service, part), part in read
            yield FAILURES, (service, part), self._failures[part]

    def _log(self, errors: dict[str, str]) -> None:
        """Log a failure when it begins, not at each scrape."""
        if begun := errors.keys() - self.failing:
            why = "; ".join(sorted({errors[part] for part in begun}))
            log.warning("metrics: omitting unreadable parts: %s (%s)", ", ".join(sorted(begun)), masked(why))
        self.failing = set(errors)


class BackgroundQuery:
    """Query a server in a thread, so that an unresponsive one cannot block the scrape."""

    def __init__(self, query: Callable[[ScrapeResults], None]) -> None:
        self.query = untraced()(query)
        self._forget_thread()
        after_fork(self._forget_thread)

    def _forget_thread(self) -> None:
        self._thread: threading.Thread | None = None

    def begin(self, results: ScrapeResults) -> None:
        """Start the query, unless an earlier one is still running."""
        if self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(target=self.query, args=(results,), daemon=True, name="harness-metrics")
            self._thread.start()

    def wait(self, end: float) -> None:
        """Wait for the result until `end`."""
        assert self._thread is not None
        self._thread.join(max(0.0, end - time.monotonic()))


class TableMetrics:
    """Read each table in its own transaction, so that a slow one does not affect the others."""

    def __init__(self, harness: Runtime) -> None:
        self.harness = harness
        #: Slowest last.
        self.parts: dict[str, Callable[[Session], Iterable[Sample]]] = {
            "presence": self._heartbeats,
            "processed_jobs": self._fences,
            "audit_log": self._unsealed,
            "order_places": self._blocked_keys,
            "alert_deliveries": self._undelivered,
            limit_metrics.PART: partial(limit_metrics.read_samples, harness),
            "dead_letters": self._dead_letters,
            "inbox": self._inbox,
        }

    def __call__(self, results: ScrapeResults) -> None:
        """Add each table's samples to `results`."""
        try:
            for part, read in self.parts.items():
                try:
                    with self._database.begin("metrics") as session:
                        session.execute(text(f"SET LOCAL statement_timeout = '{READ_TIMEOUT}s'"))
                        samples = list(read(session))
                except DatabaseUnavailable as error:
                    results.errors |= dict.fromkeys(self.parts.keys() - results.read, summarize_error(error))
                    return
                except Exception as error:
                    results.errors[part] = summarize_error(error)
                    continue
                results.samples += samples
                results.read.add(part)
        finally:
            self._database.dispose()  # a fresh connection detects an outage immediately

    @cached_property
    def _database(self) -> Database:
        return self.harness.database.clone(connect_timeout=CONNECT_TIMEOUT)

    def _dead_letters(self, session: Session) -> Iterator[Sample]:
        causes = self.harness.store.get(Causes)
        has_causes = causes.exists(session)
        rows = causes.totals(session, self._service) if has_causes else ()
        routine = [row for row in rows if row.expected] if ignores_expected(self.harness.settings) else []
        ignored = [(row.consumer, fingerprint) for row in routine for fingerprint in row.expected_fingerprints]
        oldest = counts.oldest_dead_letter(session, self._schema, self._service, ignored)
        yield OLDEST_DEAD_LETTER, (self._service,), oldest
        if not has_causes:
            return
        named = self._named(row.consumer for row in rows if row.pending or row.replaying)
        totals = Counter({(name, str(why), status): 0 for name in named for why in Reason for status in OPEN_STATUSES})
        surfaced = Counter(dict.fromkeys(named, 0))
        for row in rows:
            if row.pending or row.replaying:
                consumer = row.consumer if row.consumer in named else OTHERS
                for status, count in zip(OPEN_STATUSES, (row.pending, row.replaying), strict=True):
                    totals[consumer, row.reason, status] += count
                surfaced[consumer] += 0 if row.reason == Reason.revoked else row.surfaced
        expected: Counter[tuple[str, str]] = Counter()
        for row in routine:
            expected[row.consumer if row.consumer in named else OTHERS, row.reason] += row.expected
        yield from ((EXPECTED, (self._service, *key), count) for key, count in expected.items())
        yield from ((DEAD_LETTERS, (self._service, *key), count) for key, count in totals.items())
        yield from ((SURFACED, (self._service, consumer), count) for consumer, count in surfaced.items())

    def _inbox(self, session: Session) -> Iterator[Sample]:
        rows = counts.inbox(session, self._schema, self._service, get_caps(self.harness))
        named = self._named(row.consumer for row in rows)
        jobs = {(consumer, state): 0 for consumer in named for state in counts.INBOX_STATES}
        for row in rows:
            key = (row.consumer if row.consumer in named else OTHERS, row.state)
            jobs[key] = jobs.get(key, 0) + row.jobs
        yield from ((INBOX, (self._service, *key), count) for key, count in jobs.items())
        yield OLDEST_JOB, (self._service,), max((row.oldest for row in rows if row.oldest > 0), default=0.0)

    def _blocked_keys(self, session: Session) -> Iterator[Sample]:
        yield BLOCKED_KEYS, (self._service,), counts.blocked_keys(session, self._schema, self._service)

    def _heartbeats(self, session: Session) -> Iterator[Sample]:
        heartbeats = self.harness.store.heartbeats
        settings = self.harness.settings
        sweeps = {"harness.prune": settings.prune_every, "harness.replay": settings.replay_every}
        never = {(RELAY, ""), *((BEAT, task) for task, every in sweeps.items() if every is not None)}
        never |= {(RECEIVER, source) for source in self.harness.sources}
        activity = Activity(self._schema)
        workers = set[str]()
        if activity.exists(session):
            workers.update(worker["name"] for worker in activity.live_workers(session, self._service))
        for seen in heartbeats.seen(session, self._service):
            if seen.role == WATCH:
                if "@" in seen.name and seen.age <= MAX_HEARTBEAT_AGE:
                    workers.add(seen.name)
                continue
            name, host = {RELAY: ("", seen.name), RECEIVER: parse_receiver_name(seen.name)}.get(
                seen.role, (seen.name, "")
            )
            never.discard((seen.role, name))
            yield HEARTBEAT, (self._service, seen.role, name, host), seen.age
        yield WORKERS, (self._service,), len(workers)
        yield from ((HEARTBEAT, (self._service, *who, ""), math.inf) for who in sorted(never))

    def _fences(self, session: Session) -> Iterator[Sample]:
        yield FENCES, (self._schema,), counts.fences(session, self._schema)
        yield KEPT_FENCES, (self._service,), self.harness.settings.processed_ttl

    def _unsealed(self, session: Session) -> Iterator[Sample]:
        count, age = counts.unsealed(session, self._schema)
        yield UNSEALED, (self._schema,), count
        yield UNSEALED_AGE, (self._schema,), age

    def _undelivered(self, session: Session) -> Iterator[Sample]:
        alerts = self.harness.store.get(Alerts)
        if alerts.exists(session):
            messages = dict.fromkeys((channel.label for channel in self.harness.settings.alerts), 0)
            messages |= {row.channel: row.messages for row in alerts.undelivered(session, self._service)}
            yield from ((UNDELIVERED, (self._service, channel), count) for channel, count in messages.items())
            opened = alerts.open(session, self._service)
            kinds = dict.fromkeys(KINDS, 0) | Counter(subject.partition(":")[0] for subject in opened)
            yield from ((ALERTS, (self._service, kind), count) for kind, count in kinds.items())
            yield from ((STALLED, (self._service, kind, ""), 0) for kind in STALL_KINDS if not kinds[kind])
            for subject, alert in opened.items():
                kind, _, name = subject.partition(":")
                if kind in STALL_KINDS:
                    yield STALLED, (self._service, kind, name), alert["count"]

    @property
    def _schema(self) -> str:
        return self.harness.settings.schema_name

    @property
    def _service(self) -> str:
        return self.harness.settings.service

    def _named(self, seen: Iterable[str]) -> list[str]:
        """Return the consumers that get their own label, bounding the cardinality of unknown tasks."""
        own = {job.consumer for job in self.harness.jobs().values()}
        own |= {source.spec.consumer for source in self.harness.sources.values()}
        return sorted(own.union(sorted(set(seen) - own)[:MAX_UNKNOWN_CONSUMERS]))


class QueueMetrics:
    """Read queue depths from the broker."""

    def __init__(self, harness: Runtime) -> None:
        self.harness = harness
        self._seen: dict[str, float] = {}
        """The monotonic time since which each source has had a backlog."""
        self._consumed: set[str] = set()
        self._consumed_query = BackgroundQuery(self._read_consumed)

    def __call__(self, results: ScrapeResults) -> None:
        """Add each queue's samples to `results`. A failing queue does not affect the others."""
        service = self.harness.settings.service
        samples = list[Sample]()
        errors = list[str]()
        try:
            names = self._list_queues(results)
            targets: list[tuple[MetricSpec, tuple[str, ...]]] = []
            if is_postgresql(self.harness.app.conf):
                samples += [(QUEUE, (service, q), each.depth) for q, each in measure_inbox(self.harness, names).items()]
            else:
                targets += [(QUEUE, (service, name)) for name in names]
            sources = self.harness.sources.values()
            targets += [(SOURCE, (service, one.name, one.queue.name)) for one in sources if one.origin is None]
            with self.harness.app.connection_for_read(connect_timeout=CONNECT_TIMEOUT) as connection:
                connection.ensure_connection(max_retries=1, interval_start=0, timeout=CONNECT_TIMEOUT)
                channel = connection.channel()
                for spec, labels in targets:
                    try:
                        samples.append((spec, labels, get_queue_length(channel, labels[-1])))
                    except connection.channel_errors as error:
                        errors.append(summarize_error(error))
            results.samples += samples
            for source in sources:
                try:
                    results.samples += self._read_origin_backlog(service, source)
                except Exception as error:  # exception types vary by client library
                    errors.append(f"{source.name}: {summarize_error(error)}")
        except Exception as error:  # exception types vary by transport
            results.errors["queues"] = summarize_error(error)
            return
        if errors:
            results.errors["queues"] = "; ".join(errors)
        else:
            results.read.add("queues")

    def _read_origin_backlog(self, service: str, source: Any) -> Iterator[Sample]:
        backlog = None if source.origin is None else source.origin.backlog(self.harness)
        if backlog is None:
            return
        yield SOURCE, (service, source.name, str(source.origin)), backlog.messages
        age = backlog.age
        if backlog.should_be_empty:
            now = time.monotonic()
            since = self._seen.setdefault(source.name, now) if backlog.messages else self._seen.pop(source.name, now)
            age = now - since if backlog.messages else 0.0
        if age is not None:
            yield SOURCE_AGE, (service, source.name), age

    def _list_queues(self, results: ScrapeResults) -> list[str]:
        """Return the queues that the app names or workers have consumed, as last read if PostgreSQL is unavailable."""
        self._consumed_query.begin(results)
        self._consumed_query.wait(time.monotonic() + CONNECT_TIMEOUT)
        return sorted({*get_queue_names(self.harness), *self._consumed})

    def _read_consumed(self, _: ScrapeResults) -> None:
        try:
            with suppress(DatabaseUnavailable, DBAPIError), self._database.begin("metrics") as session:
                session.execute(text(f"SET LOCAL statement_timeout = '{READ_TIMEOUT}s'"))
                self._consumed = self.harness.store.get(AlertPasses).list_queues(session, self.harness.settings.service)
        finally:
            self._database.dispose()

    @cached_property
    def _database(self) -> Database:
        return self.harness.database.clone(connect_timeout=CONNECT_TIMEOUT)


def _escape_controls(label: str) -> str:
    """Escape the control characters that Prometheus's formats pass on to a terminal. They escape only newlines."""
    return "\n".join(map(escape, label.split("\n")))


def exposition(metrics: ServiceMetrics, *, openmetrics: bool = False) -> bytes:
    """Render the metrics in Prometheus or OpenMetrics format."""
    encode, _ = choose_encoder("application/openmetrics-text" if openmetrics else "")
    return encode(metrics)


def start_server(metrics: ServiceMetrics, host: str, port: int) -> WSGIServer:
    """Serve the metrics in threads until `shutdown()`. Raises OSError if the port is unavailable."""
    server, _ = start_http_server(port, host, _registry(metrics))
    return server


def wsgi_app(harness: Runtime) -> Any:
    """Build a WSGI app that serves the metrics.

    Args:
        harness: The app's harness.

    Returns:
        The app, to mount in Flask or Django.
    """
    return make_wsgi_app(_registry(ServiceMetrics(harness)))


def _registry(metrics: ServiceMetrics) -> CollectorRegistry:
    """Return a registry without the default process metrics."""
    made = CollectorRegistry()
    made.register(metrics)
    return made


class AsgiApp:
    """An ASGI app that serves the metrics, for FastAPI or Starlette.

    Args:
        harness: The app's harness.
    """

    def __init__(self, harness: Runtime) -> None:
        self.metrics = ServiceMetrics(harness)
        self._answer = make_asgi_app(_registry(self.metrics))

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        # Scrape in a thread to keep the event loop free. The response then uses the cached result.
        await asyncio.to_thread(self.metrics.collect)
        await self._answer(scope, receive, send)
