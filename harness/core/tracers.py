"""Keep the harness's background work out of the application's tracer, where each poll would be a trace.

New Relic and Elastic APM record a query only inside a transaction, so they need nothing.
"""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from typing import Any

IS_UNTRACED: ContextVar[bool] = ContextVar("harness_is_untraced", default=False)


@contextmanager
def untraced() -> Iterator[None]:
    """Suppress the spans of a block or a decorated function. A thread that it starts must do so itself."""
    with ExitStack() as stack:
        stack.callback(IS_UNTRACED.reset, IS_UNTRACED.set(True))
        opentelemetry = sys.modules.get("opentelemetry.instrumentation.utils")
        if suppress := getattr(opentelemetry, "suppress_instrumentation", None):
            stack.enter_context(suppress())
        if tracer := getattr(sys.modules.get("ddtrace.trace"), "tracer", None):
            _add_datadog_filter(tracer)
            # A greenlet inherits the trace of the task that starts it, which must not be dropped with it.
            stack.callback(tracer.context_provider.activate, tracer.context_provider.active())
            tracer.context_provider.activate(None)
        if unsampled_span := _find_unsampled_sentry_span():
            # Every span inherits the decision not to sample its parent.
            scope = stack.enter_context(sys.modules["sentry_sdk"].new_scope())
            stack.enter_context(unsampled_span(scope=scope))
        yield


def _find_unsampled_sentry_span() -> Any:
    """Return the class of an unsampled span if Sentry streams spans. Otherwise it sends none outside a transaction."""
    sentry: Any = sys.modules.get("sentry_sdk")
    if not hasattr(sentry, "get_client"):  # it is unused, or another thread is importing it
        return None
    spans = sys.modules.get("sentry_sdk.traces")
    if not hasattr(sentry, "start_transaction"):  # version 3 always streams
        return getattr(spans, "NoOpSpan", None) if sentry.get_client().is_active() else None
    is_streaming = getattr(sys.modules.get("sentry_sdk.tracing_utils"), "has_span_streaming_enabled", None)
    return (
        getattr(spans, "NoOpStreamedSpan", None) if is_streaming and is_streaming(sentry.get_client().options) else None
    )


class _DatadogFilter:
    """A trace filter, which ddtrace calls in the thread that has finished the trace."""

    def process_trace(self, trace: list[Any]) -> list[Any] | None:
        return None if IS_UNTRACED.get() else trace


_DATADOG_FILTER = _DatadogFilter()


def _add_datadog_filter(tracer: Any) -> None:
    # `tracer.configure` would replace the application's filters, and its own call would remove this one.
    processors = getattr(getattr(tracer, "_span_aggregator", None), "dd_processors", None)
    if processors is not None and _DATADOG_FILTER not in processors:
        processors.append(_DATADOG_FILTER)
