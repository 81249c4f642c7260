"""An enqueued job belongs to the OpenTelemetry trace of its producer."""

import json

from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tests.jobs.enqueue.conftest import Shop


def test_enqueued_job_joins_producer_trace(shop: Shop) -> None:
    """The trace context is stored in the inbox row's headers, which the relay publishes."""
    spans = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    CeleryInstrumentor().instrument(tracer_provider=provider)
    try:
        with provider.get_tracer("web").start_as_current_span("request"), shop.begin() as session:
            shop.harness.enqueue(session, shop.credit, points=1)
    finally:
        CeleryInstrumentor().uninstrument()
    published, request = spans.get_finished_spans()
    assert published.parent is not None
    assert request.context is not None
    assert (published.name, published.parent.span_id) == ("apply_async/credit", request.context.span_id)
    [row] = shop.rows()
    assert json.loads(bytes(row.headers))["traceparent"].split("-")[1] == f"{request.context.trace_id:032x}"
