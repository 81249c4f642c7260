"""A worker's `harness_metrics_port`, served from memory by threads of its main process.

/metrics has the worker's counters, /live checks its event loop and feed, and /ready checks the service's health.
"""

import json
import logging
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from socketserver import ThreadingMixIn
from typing import Any
from weakref import WeakSet
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

from prometheus_client import CollectorRegistry, make_wsgi_app
from prometheus_client.core import CounterMetricFamily, Exemplar, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from harness.core.tracers import untraced
from harness.db.native_threads import call_blocking, start_native_thread
from harness.db.timeouts.sockets import detach
from harness.failures.failure import Kind, Reason
from harness.ops.metrics.health import Part, check_broker, check_database
from harness.ops.metrics.spec import MetricSpec
from harness.runtime import Runtime
from harness.transport.pump import Pump
from harness.worker.reporting import counters
from harness.worker.reporting.counters import BUCKETS, Histogram, Key, WorkerCounts

log = logging.getLogger("harness")

#: Seconds without an event loop tick after which /live fails.
STUCK = 60.0
#: Interval and maximum age of the /ready checks, in seconds.
CHECK_EVERY = 10.0
MAX_CHECK_AGE = 60.0
#: Seconds between checks of healthy tables and heartbeats. The worker notices an outage sooner by itself.
RECHECK_HEALTHY = 30.0
#: Seconds between attempts to bind a port that is in use.
REBIND_EVERY = 15.0

OUTCOMES = ("completed", "duplicate", "stale", "deferred", "dead")
#: Retry reasons.
RETRIED = (Kind.transient, Kind.retry_later, Kind.not_ready, Kind.crashed, Kind.timed_out)
_JOB = ("service", "consumer")
_TASK = ("service", "task")
METRICS = (
    MetricSpec(counters.JOBS, "", (*_JOB, "outcome"), "Finished deliveries, by outcome."),
    MetricSpec(counters.RETRIES, "", (*_JOB, "reason"), "Deliveries that ended in a retry, by kind of failure."),
    MetricSpec(counters.DEATHS, "", (*_JOB, "reason"), "Deliveries that ended in a dead letter, by reason."),
    MetricSpec(counters.REDELIVERED, "", _JOB, "Messages that the broker redelivered."),
    MetricSpec(counters.HELD, "", _JOB, "Deliveries that were held because PostgreSQL was unavailable."),
    MetricSpec(counters.DELAY, "", _JOB, "Time from sending a job to starting it, on its first delivery."),
    MetricSpec(counters.FENCE, "", _JOB, "Time to take the fence, for completed jobs."),
    MetricSpec(counters.HANDLER, "", _JOB, "Time spent in the handler, for completed jobs."),
    MetricSpec(counters.COMMIT, "", _JOB, "Time to commit, for completed jobs."),
    MetricSpec(counters.RUNS, "", (*_TASK, "outcome"), "Finished runs of jobs and tracked tasks, by outcome."),
    MetricSpec(counters.RUN_WAIT, "", _TASK, "Time from a run's send time or ETA to its start."),
    MetricSpec(counters.RUN_DURATION, "", _TASK, "Time from a run's start to its end, whatever the outcome."),
    MetricSpec(counters.POOL, "", ("service", "state"), "Pool processes by state: busy or idle."),
    MetricSpec(counters.RELAYED, "", ("service",), "Jobs published by this worker's relay."),
    MetricSpec(counters.RELAY_DELAY, "", ("service",), "Time from a job becoming due until the relay publishes it."),
    MetricSpec(counters.RECEIVED, "", ("service", "source", "kind"), "Source messages by kind: new or duplicate."),
    MetricSpec(
        counters.RECLAIMED,
        "",
        ("service", "source", "state"),
        "Stream entries by state. reclaimed: claimed from an idle receiver; reprocessed_ok: reclaimed and ingested; "
        "reprocessed_fail: reclaimed and dead-lettered; dead_lettered: all entries that became dead letters.",
    ),
    MetricSpec(
        counters.SOURCE_DELAY,
        "",
        ("service", "source"),
        "Time from sending a source's message to its ingestion, if it has a timestamp.",
    ),
    MetricSpec(counters.REPLAYED, "", ("service",), "Dead letters that this worker has replayed."),
    MetricSpec(counters.GATES, "", ("service", "answer"), "Dead letters considered for automatic replay, by result."),
    MetricSpec(counters.ALERTS, "", ("service", "channel", "state"), "Alert notifications by state: sent or failed."),
    MetricSpec(counters.DISCARDED, "", ("service",), "Dead letters that this worker has discarded."),
    MetricSpec(counters.PRUNED, "", ("service", "table"), "Old rows that this worker has deleted."),
)
HISTOGRAMS = (
    *counters.JOB_HISTOGRAMS,
    counters.RUN_WAIT,
    counters.RUN_DURATION,
    counters.RELAY_DELAY,
    counters.SOURCE_DELAY,
)


class WorkerMetrics(Collector):
    """Collect one worker's counters. Known label sets start at zero."""

    def __init__(self, harness: Runtime, counts: WorkerCounts) -> None:
        self.counts = counts
        self._known = dict.fromkeys(_known(harness))

    def describe(self) -> Iterable[Metric]:
        return [_family(spec) for spec in METRICS]

    def collect(self) -> Iterable[Metric]:
        families = {spec.name: _family(spec) for spec in METRICS}
        counts = self.counts.snapshot()
        for key in self._known | dict.fromkeys((*counts.numbers, *counts.histograms)):
            family = families.get(key[0])
            if isinstance(family, HistogramMetricFamily):
                found = counts.histograms.get(key) or Histogram()
                family.add_metric(key[1:], list(_buckets(found)), found.total)
            elif family is not None:
                family.add_metric(key[1:], counts.numbers.get(key, 0))
        return families.values()


def _family(spec: MetricSpec) -> CounterMetricFamily | GaugeMetricFamily | HistogramMetricFamily:
    if spec.name in HISTOGRAMS:
        return HistogramMetricFamily(spec.name, spec.text, labels=spec.labels, unit="seconds")
    return spec.family()


def _buckets(found: Histogram) -> Iterator[Any]:
    """Yield cumulative buckets, with exemplars where available."""
    count = 0
    for bucket, bound in enumerate((*map(str, BUCKETS), "+Inf")):
        count += found.counts[bucket]
        if bucket in found.exemplars:
            job_id, seconds, at = found.exemplars[bucket]
            yield bound, count, Exemplar({"job_id": job_id}, seconds, at)
        else:
            yield bound, count


def _known(harness: Runtime) -> Iterator[Key]:
    service = harness.settings.service
    for job in harness.jobs().values():
        labels = (service, job.consumer)
        yield from ((counters.JOBS, *labels, outcome) for outcome in OUTCOMES)
        yield from ((counters.RETRIES, *labels, str(kind)) for kind in RETRIED)
        yield from ((counters.DEATHS, *labels, str(reason)) for reason in Reason)
        yield from ((name, *labels) for name in (counters.REDELIVERED, counters.HELD, *counters.JOB_HISTOGRAMS))
    for source, declared in harness.sources.items():
        yield counters.SOURCE_DELAY, service, source
        if declared.origin is not None and declared.origin.reclaims:
            yield from ((counters.RECLAIMED, service, source, state) for state in counters.RECLAIM_STATES)
        yield from ((counters.RECEIVED, service, source, kind) for kind in ("new", "duplicate"))
    for name in (counters.RELAYED, counters.RELAY_DELAY, counters.REPLAYED, counters.DISCARDED):
        yield name, service
    for channel in harness.settings.alerts:
        yield from ((counters.ALERTS, service, channel.label, state) for state in ("sent", "failed"))
    yield from ((counters.GATES, service, answer) for answer in counters.REPLAY_RESULTS)


class Port:
    """Serve one worker's endpoints in threads. `describe_outage` returns why PostgreSQL is unavailable, if it is."""

    def __init__(self, harness: Runtime, counts: WorkerCounts, describe_outage: Callable[[], str | None]) -> None:
        self.harness = harness
        self.counts = counts
        self.describe_outage = describe_outage
        #: Returns whether a spawned pool process lacks what jobs need.
        self.has_refused_jobs: Callable[[], bool] = lambda: False
        self._stop = threading.Event()
        self._parts: list[Part] = []
        self._checked_at = -MAX_CHECK_AGE
        registry = CollectorRegistry()
        registry.register(WorkerMetrics(harness, counts))
        self._metrics = make_wsgi_app(registry)

    def open(self) -> None:
        """Start serving, retrying until the port is free."""
        threading.Thread(target=self._poll_health, daemon=True, name="harness-health").start()
        start_native_thread(self._serve)

    def close(self) -> None:
        """Stop serving."""
        self._stop.set()

    @untraced()
    def _poll_health(self) -> None:
        tables = list[Part]()
        due = 0.0
        while not self._stop.is_set():
            try:
                if time.monotonic() >= due:
                    tables = call_blocking(self._check_database)
                    due = time.monotonic() + RECHECK_HEALTHY if all(part.well for part in tables) else 0.0
                self._parts = [*tables, check_broker(self.harness)]
                self._checked_at = time.monotonic()
            except Exception:
                log.exception("health: the check failed")
            self._stop.wait(CHECK_EVERY)

    def _check_database(self) -> list[Part]:
        with self.harness.shared.acquire(urgent=True) as database:
            return check_database(self.harness, database)

    def _serve(self) -> None:
        threading.current_thread().name = "harness-port"  # the harness knows its own threads by this prefix
        host = self.harness.settings.metrics_host
        port = self.harness.settings.metrics_port or 0
        logged = False
        while True:
            try:
                server = make_server(host, port, self.answer, _MetricsServer, _Silent)
                break
            except OSError as error:
                if not logged:
                    log.error("harness_metrics_port: cannot listen on %s, port %d: %s", host, port, error)
                logged = True
                if self._stop.wait(REBIND_EVERY):
                    return
        _servers.add(server)
        log.warning("watch: metrics, /live and /ready of this worker at http://%s:%d", host, server.server_port)
        with server:
            while not self._stop.is_set():
                server.handle_request()

    def answer(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Any:
        """Handle a WSGI request."""
        match environ.get("PATH_INFO"):
            case "/live":
                well, text = self.is_live()
                body = {"event loop": text}
                # Restarting the worker would not end an outage.
                if (stall := self._describe_stall(STUCK)) and not self._is_database_at_fault():
                    well = False
                    body["feed"] = stall
            case "/ready":
                parts = self._get_readiness()
                well = bool(parts) and all(part.well for part in parts)
                body = {part.name: part.text for part in parts}
            case _:
                return self._metrics(environ, start_response)
        start_response("200 OK" if well else "503 Service Unavailable", [("Content-Type", "application/json")])
        return [json.dumps(body).encode() + b"\n"]

    def _get_readiness(self) -> list[Part]:
        parts = self._parts if time.monotonic() - self._checked_at < MAX_CHECK_AGE else []
        if (outage := self.describe_outage()) is not None:
            return [Part("database", False, outage), *parts[-1:]]
        if self.has_refused_jobs():
            return [*parts, Part("pool", False, "its processes run no job; see the CRITICAL line in the worker's log")]
        stall = self._describe_stall(CHECK_EVERY)
        return parts if stall is None else [*parts, Part("feed", False, stall)]

    def _is_database_at_fault(self) -> bool:
        pump = Pump.of_worker(self.harness)
        return self.describe_outage() is not None or (pump is not None and pump.cannot_write)

    def _describe_stall(self, seconds: float) -> str | None:
        pump = Pump.of_worker(self.harness)
        return None if pump is None else pump.describe_stall(seconds)

    def is_live(self) -> tuple[bool, str]:
        """Return whether the event loop has run recently. It may block during startup and reconnection."""
        if (last_tick := self.counts.last_tick) is None:
            return True, "not checked while the worker connects to the broker or runs a job in this process"
        seconds = time.monotonic() - last_tick
        return seconds < STUCK, f"last ran {seconds:.0f} s ago"


class _MetricsServer(ThreadingMixIn, WSGIServer):
    daemon_threads = True
    #: Seconds until `handle_request` returns without a request.
    timeout = 1.0

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        threading.current_thread().name = "harness-request"
        super().process_request_thread(request, client_address)


class _Silent(WSGIRequestHandler):
    def log_message(self, format: str, *args: Any) -> None:
        """Suppress the access log, which probes would flood."""


_servers: WeakSet[WSGIServer] = WeakSet()
# A process that a task leaves behind would otherwise keep the next worker from listening.
os.register_at_fork(after_in_child=lambda: detach(server.fileno() for server in _servers))
