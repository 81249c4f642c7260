"""Annotated arguments arrive unchanged however the job is sent."""

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from celery import Celery, beat, chain, chord, group
from kombu.exceptions import EncodeError
from pydantic import BaseModel, SecretStr
from sqlalchemy import create_engine
from sqlalchemy.engine import make_url
from sqlalchemy.orm import Session

from harness import Harness
from tests.jobs import declared
from tests.jobs.declared import GIVEN
from tests.rigs.workers import State, Worker, until

pytestmark = pytest.mark.usefixtures("no_redelivery")


@pytest.fixture
def here(broker_url: str, database: str, redis_url: str) -> Iterator[Harness]:
    """A producer on which the jobs can be registered."""
    app = Celery("here", broker=broker_url, backend=redis_url, set_as_current=False)
    app.conf.task_default_queue = "jobs"
    harness = Harness(app, service="tests", database_url=database)
    yield harness
    app.backend.remove_pending_result = lambda result: None
    harness.close()
    app.close()


def test_arguments_round_trip_through_every_send_method(
    here: Harness, start_worker: Callable[..., Worker], redis_url: str, state: State
) -> None:
    start_worker(result_backend=redis_url, environment={"DECLARED": "1"})
    job, after, makes, takes = declared.install(here)
    order = GIVEN["order"]
    by_position = tuple(GIVEN.values())

    sent = [
        job.delay(**GIVEN).id,
        job.delay(*by_position).id,
        job.s(**GIVEN).delay().id,
        job.s(*by_position).delay().id,
    ]
    sent.append(here.app.send_task("declared", kwargs=GIVEN).id)
    engine = create_engine(make_url(here.settings.database_url).set(drivername="postgresql+psycopg2"))
    with Session(engine) as session, session.begin():
        sent.append(here.enqueue(session, job, **GIVEN).job_id)
        sent.append(here.enqueue(session, job.s(*by_position).set(link=after.s(order).set(task_id="row link"))).job_id)
    engine.dispose()
    here.app.conf.beat_schedule = {"daily": {"task": "declared", "schedule": 86_400.0, "kwargs": GIVEN}}
    scheduler = beat.Scheduler(here.app, lazy=True)
    scheduler.setup_schedule()
    sent.append(scheduler.apply_async(scheduler.schedule["daily"], advance=False).id)

    line = chain(job.s(*by_position), after.s(order), job.si(**GIVEN), after.s(order=order)).apply_async()
    many = group(job.s(**GIVEN), chain(job.si(*by_position), after.s(order))).apply_async()
    both = chord([job.s(**GIVEN), job.s(*by_position)], after.s(order)).apply_async()
    sent += [line.id, line.parent.id, *(one.id for one in many), both.id]
    job.apply_async(by_position, link=[after.s(order).set(task_id="link"), after.si(1, order).set(task_id="si")])
    after.apply_async((1,), link_error=after.s(order).set(task_id="errback"))  # an argument is missing

    takes.map([order, order]).apply_async()
    after.chunks([(1, order), (2, order)], 1).apply_async()
    made = chain(makes.s(), takes.s()).apply_async()
    sent.append(made.id)

    for job_id in [*sent, "row link", "link", "si", "errback"]:
        until(lambda job_id=job_id: state.effects(job_id), 30, job_id)
    until(lambda: state.sql("SELECT count(*) FROM ledger")[0][0] == 28, 20, "each has run")
    assert [row for row in state.sql("SELECT * FROM ledger") if row.note] == []
    kept = state.sql("SELECT result FROM core.processed_jobs WHERE job_id = :id", id=made.parent.id)[0].result
    assert json.loads(bytes(kept))["orderNumber"] == 7, "a duplicate delivery could resend the callback"
    assert made.parent.get(timeout=10)["orderNumber"] == 7
    assert [letter.task for letter in state.letters()] == ["after"], "only the one with a missing argument"


@pytest.fixture
def silent(database: str) -> Iterator[Harness]:
    app = Celery("silent", broker="memory://", set_as_current=False)
    harness = Harness(app, service="tests", database_url=database)
    yield harness
    harness.close()


def test_eager_calls_round_trip_with_same_digest(silent: Harness, state: State) -> None:
    job, *_ = declared.install(silent)
    job.apply(kwargs=GIVEN, task_id="a", throw=True)
    silent.app.conf.update(task_always_eager=True, task_eager_propagates=True)
    job.apply_async(kwargs=GIVEN, task_id="b")
    assert [row.note for row in state.sql("SELECT note FROM ledger")] == ["", ""]
    first, second = state.sql("SELECT digest FROM core.processed_jobs")
    assert bytes(first.digest) == bytes(second.digest)


def test_equivalent_model_forms_are_deduplicated(silent: Harness, state: State) -> None:
    """A model equals its JSON with or without defaults, whichever is enqueued first."""
    _, after, *_ = declared.install(silent)
    whole = json.loads(GIVEN["order"].model_dump_json(by_alias=True))
    whole["tags"].sort()
    brief = {name: value for name, value in whole.items() if name != "note"}
    forms: list[Any] = [GIVEN["order"], whole, brief]
    engine = create_engine(make_url(silent.settings.database_url).set(drivername="postgresql+psycopg2"))
    with Session(engine) as session, session.begin():
        for position, first in enumerate(forms):
            answers = [silent.enqueue(session, after, 1, order, job_id=f"{position}") for order in (first, *forms)]
            assert [answer.is_new for answer in answers] == [True, False, False, False]
        with pytest.raises(Exception, match="other arguments"):
            silent.enqueue(session, after, 1, GIVEN["order"].model_copy(update={"note": "x"}), job_id="0")
    engine.dispose()


def test_argument_that_cannot_round_trip_raises(silent: Harness) -> None:
    class Base(BaseModel):
        n: int

    class More(Base):
        secret: str = "s"

    @silent.job(name="careful", shared=False)
    def careful(base: Base | None = None, password: SecretStr | None = None, anything: Any = None) -> None: ...

    for kwargs in ({"base": More(n=1)}, {"password": SecretStr("x")}, {"anything": Base(n=1)}):
        with pytest.raises(EncodeError, match=r"careful: an argument cannot be serialized .* Annotate the handler"):
            careful.delay(**kwargs)
        with pytest.raises(EncodeError, match="careful: an argument"):
            silent.enqueue(None, careful, **kwargs)
