"""Server-side cursors work in a job, although the driver has not seen the BEGIN of its transaction."""

from contextlib import closing

import pytest
from celery import Celery
from sqlalchemy import create_engine, make_url, orm, text

from harness import Harness, Job
from harness.arguments.message import Message
from harness.delivery.context import HandlerCall
from harness.delivery.executor import Executor
from harness.delivery.types import Delivery
from harness.outcomes.outcome import Completed
from harness.store.inbox import Arrival

STREAM = text("SELECT generate_series(1, 5)").execution_options(stream_results=True, yield_per=2)


@pytest.mark.parametrize("options", [{}, {"effects": "external", "time_limit": 60}], ids=["fenced", "external"])
@pytest.mark.parametrize("setup", ["sessions", "database_url"])
@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
def test_job_streams_rows_and_writes(database, state, driver, setup, options):
    url = make_url(database).set(drivername=f"postgresql+{driver}")
    engine = create_engine(url)
    setting = orm.sessionmaker(engine) if setup == "sessions" else url.render_as_string(hide_password=False)
    with closing(Harness(Celery("tests", broker="memory://", set_as_current=False), **{setup: setting})) as harness:

        @harness.job(name="streams", shared=False, **options)
        def streams(session: orm.Session, job: Job):
            for _ in session.execute(STREAM):
                session.execute(text("INSERT INTO ledger (job_id) VALUES (:id)"), {"id": job.id})

        for job_id in ("first", "second"):
            arrival = Arrival("tests", "tests/streams", "streams", job_id, Message(b"", None, None, {}, {}, "jobs"))
            context = harness.build_context(Delivery(arrival), streams.spec)
            outcome = Executor(context, HandlerCall((), {}, streams.invoke)).run()
            assert (outcome, state.effects(job_id)) == (Completed(), 5)
    engine.dispose()
