"""Measure what sending a job costs its producer."""

import time
from collections.abc import Callable
from uuid import uuid4

from sqlalchemy.orm import Session

from benchmarks.apps import install
from benchmarks.apps.common import create_app
from benchmarks.apps.ledger import new_engine, write
from benchmarks.stats import Median, median
from harness import Harness
from harness.brokers.capture import CapturingProducer

ROUNDS = 15


def measure(broker: str, calls: int) -> dict[str, Median]:
    """Return the time of each way of sending as a multiple of its plain counterpart. No worker consumes."""
    job_app, plain, confirmed = (create_app(f"sender_{name}") for name in ("job", "plain", "confirmed"))
    confirmed.conf.broker_transport_options = {"confirm_publish": True}
    harness, engine = Harness(job_app), new_engine()
    job = harness.job(name="bench.credit", shared=False)(write)
    for app in (plain, confirmed):
        install("unfenced", app)

    def commit(work: Callable[[Session], object]) -> None:
        with Session(engine) as session, session.begin():
            work(session)

    def build_message_and_write(session: Session) -> None:
        """Do the least that any outbox must: route and serialize with Celery, and insert one row."""
        amqp, args = plain.amqp, (7, 50, 0.0)
        message, route = amqp.as_task_v2(str(uuid4()), job.name, args), amqp.router.route({}, job.name, args)
        amqp.send_task_message(CapturingProducer(lambda _: None), job.name, message, **route)
        write(session, *args)

    def seconds(call: Callable[[], object]) -> float:
        call()
        started = time.perf_counter()
        for _ in range(calls):
            call()
        return time.perf_counter() - started

    def ratio(call: Callable[[], object], baseline: Callable[[], object]) -> Median:
        return median([seconds(call) / seconds(baseline) for _ in range(ROUNDS)])

    with job_app, plain, confirmed:
        ratios = {
            "`enqueue` and commit / INSERT and commit": ratio(
                lambda: commit(lambda session: harness.enqueue(session, job, 7, 50, 0.0)),
                lambda: commit(lambda session: write(session, 7, 50, 0.0)),
            ),
            "building a Celery message, INSERT and commit / INSERT and commit": ratio(
                lambda: commit(build_message_and_write), lambda: commit(lambda session: write(session, 7, 50, 0.0))
            ),
            "`.delay()` / plain `.delay()`": ratio(
                lambda: job.delay(7, 50, 0.0), lambda: plain.tasks[job.name].delay(7, 50, 0.0)
            ),
        }
        if broker == "rabbitmq":
            ratios["`.delay()` / plain `.delay()` with `confirm_publish`"] = ratio(
                lambda: job.delay(7, 50, 0.0), lambda: confirmed.tasks[job.name].delay(7, 50, 0.0)
            )
    engine.dispose()
    return ratios
