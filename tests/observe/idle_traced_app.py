"""An app under the tracer that $TRACER names. ddtrace needs no code, and the others write their spans to $SPANS."""

import json
import os

from celery import Celery


def write(spans):
    with open(os.environ["SPANS"], "a") as file:
        file.write("".join(json.dumps(span) + "\n" for span in spans))


def start_opentelemetry():
    from opentelemetry import trace
    from opentelemetry.instrumentation.celery import CeleryInstrumentor
    from opentelemetry.instrumentation.psycopg2 import Psycopg2Instrumentor
    from opentelemetry.instrumentation.redis import RedisInstrumentor
    from opentelemetry.instrumentation.sqlalchemy import SQLAlchemyInstrumentor
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter

    class Exporter(SpanExporter):
        def export(self, spans):
            for span in spans:
                text = span.attributes.get("db.statement", "")
                write([{"trace": span.context.trace_id, "name": span.name, "text": text}])

    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(Exporter()))
    trace.set_tracer_provider(provider)
    for instrumentor in (CeleryInstrumentor, Psycopg2Instrumentor, RedisInstrumentor, SQLAlchemyInstrumentor):
        instrumentor().instrument(skip_dep_check=True)


def start_sentry(**options):
    import sentry_sdk

    from tests.rigs.sentry import DSN, Recorder

    class ToFile(Recorder):
        def on_span(self, span):
            write([{"trace": span["trace"], "name": span["name"], "text": span["name"]}])

    sentry_sdk.init(DSN, transport=ToFile, traces_sample_rate=1.0, **options)


match os.environ["TRACER"]:
    case "opentelemetry":
        start_opentelemetry()
    case "sentry":
        start_sentry()
    case "sentry-stream":
        start_sentry(trace_lifecycle="stream")

from sqlalchemy import create_engine, make_url, text  # noqa: E402  # OpenTelemetry replaces create_engine
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine  # noqa: E402
from sqlalchemy.orm import sessionmaker  # noqa: E402

from harness import Harness  # noqa: E402

app = Celery("shop", broker=os.environ["BROKER_URL"])
url = make_url(os.environ["HARNESS_DATABASE_URL"])
if driver := os.environ.get("ASYNC_DRIVER"):
    sessions = async_sessionmaker(create_async_engine(url.set(drivername=f"postgresql+{driver}")))
else:
    sessions = sessionmaker(create_engine(url.set(drivername="postgresql+psycopg2")))
harness = Harness(app, sessions=sessions, track=["*"], history="ids")


@app.task(name="plain")
def plain():
    with sessions.begin() as session:
        session.execute(text("SELECT 'own query'"))


if os.environ["HAS_JOB"]:

    @harness.job(name="job")
    def job() -> None: ...


if driver:

    @harness.job(name="async")
    async def note(session: AsyncSession) -> None:
        await session.execute(text("INSERT INTO ledger (job_id, note) VALUES ('', 'own query')"))
