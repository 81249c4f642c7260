"""A standard OpenTelemetry and Sentry setup that appends each span and event to the file that $TOLD names."""

import json
from collections.abc import Sequence
from typing import Any

import sentry_sdk
from celery import Celery
from opentelemetry import trace
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter, SpanExportResult
from sentry_sdk.envelope import Envelope
from sentry_sdk.transport import Transport
from tenacity import stop_after_attempt, wait_none

from harness import Harness, Job, Policy
from tests.rigs.apps.recorded_hooks import ONCE, write
from tests.rigs.sentry import watch_runs


def install(app: Celery, harness: Harness) -> None:
    """Install the tracers, and plain tasks for comparison."""
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(_Spans()))
    trace.set_tracer_provider(provider)
    CeleryInstrumentor().instrument()
    sentry_sdk.init("http://key@127.0.0.1:9/1", transport=_Sentry, traces_sample_rate=1.0, **watch_runs(_write_run))

    @app.task(name="plain_fails")
    def plain_fails() -> None:
        raise ValueError("try 1 failed")

    @app.task(name="plain_retries", bind=True)
    def plain_retries(self: Any) -> None:
        if not self.request.retries:
            raise self.retry(exc=ValueError("try 1 failed"), countdown=0)

    @harness.job(name="fails_twice", policy=Policy(stop=stop_after_attempt(2), wait=wait_none(), reason="tests"))
    def fails_twice(job: Job) -> None:
        raise ValueError(f"try {job.attempt} failed")

    @harness.job(name="declares", policy=ONCE, throws=(KeyError,))
    def declares() -> None:
        raise ValueError("not the one that it declares")


class _Spans(SpanExporter):
    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        for span in spans:
            about = json.loads(span.to_json())
            write("span", id=about["attributes"].get("messaging.message.id"), span=about)
        return SpanExportResult.SUCCESS


class _Sentry(Transport):
    def capture_envelope(self, envelope: Envelope) -> None:
        if (event := envelope.get_event()) is not None:
            write("event", id=event.get("tags", {}).get("job_id"))


def _write_run(run: dict[str, Any]) -> None:
    write("transaction", id=run["id"], transaction=run)
