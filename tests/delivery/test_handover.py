"""A job that one service enqueues to another's queue moves to the service that runs it."""

from collections.abc import Callable, Iterator

import pytest
from celery import Celery
from sqlalchemy.orm import Session

from harness import Harness
from harness.brokers.messages import CONSUMER, GENERATION
from harness.maintenance.replay import replay
from harness.worker.sidecars.relay import build_relay
from tests.rigs.workers import State, Worker, on_one_broker, until


@pytest.fixture
def web(broker_url: str, database: str) -> Iterator[Harness]:
    harness = Harness(Celery("web", broker=broker_url, set_as_current=False), database_url=database)
    harness.app.conf.task_default_queue = "jobs"
    for name in ("credit", "permanent", "unknown_to_the_worker"):

        @harness.job(name=name, shared=False)
        def job(session: Session, points: int = 1) -> None: ...

    yield harness
    harness.close()
    harness.app.close()


@on_one_broker
def test_job_moves_to_the_service_that_runs_it(
    web: Harness, start_worker: Callable[..., Worker], state: State, no_redelivery: None
) -> None:
    start_worker()
    relay, tasks = build_relay(web), web.app.tasks

    def send(*calls: object) -> None:
        with web.database.begin() as session:
            web.enqueue_many(session, calls)

        def has_moved() -> bool:
            relay.step()
            return not state.sql("SELECT FROM core.inbox WHERE service = 'web'")

        until(has_moved, 60, "the sender's inbox is empty")

    send(*(tasks["credit"].s(n).set(task_id=f"ordered-{n}", ordering_key="k") for n in (1, 2, 3)))
    until(lambda: state.settled("ordered-3"))
    assert [row.note for row in state.sql("SELECT note FROM ledger ORDER BY id")] == ["1", "2", "3"]

    send(tasks["credit"].s(1).set(task_id="ordered-1"), tasks["credit"].s(9).set(task_id="ordered-2"))
    until(lambda: state.settled("ordered-1") and state.settled("ordered-2"))
    assert (state.effects("ordered-1"), state.effects("ordered-2")) == (1, 1)
    assert [(letter.service, letter.reason) for letter in state.letters()] == [("tests", "conflict")]

    send(tasks["permanent"].s().set(task_id="dead"), tasks["unknown_to_the_worker"].s().set(task_id="unknown"))
    assert until(lambda: state.letter("dead")).service == "tests"
    assert until(lambda: state.inbox("unknown") or state.letter("unknown")).service == "tests"


@on_one_broker
def test_sender_decides_which_of_its_messages_are_out_of_date(
    web: Harness, start_worker: Callable[..., Worker], sender: Celery, state: State
) -> None:
    with web.database.begin() as session:
        web.enqueue(session, web.app.tasks["credit"], job_id="cancelled")
    assert build_relay(web).step() == 1
    assert web.cancel("cancelled") == "cancelled"
    # A job of the sender passes its own ID and headers on to another task.
    state.sql("INSERT INTO core.processed_jobs (job_id, consumer, state) VALUES ('forwarded', 'web/other', 'done')")
    sender.send_task("credit", task_id="forwarded", headers={CONSUMER: "web/other", GENERATION: "0"})
    start_worker(concurrency=1)
    until(lambda: state.effects("forwarded"))
    assert state.effects("cancelled") == 0


@on_one_broker
def test_status_and_steps_follow_a_replay_to_the_other_service(
    web: Harness, start_worker: Callable[..., Worker], state: State
) -> None:
    with web.database.begin() as session:
        web.enqueue(session, web.app.tasks["credit"], job_id="j")
    web.cancel("j")
    replay(web.database, web.store, "web", state.letter("j").id, "ada", web.events)
    state.sql(
        "INSERT INTO core.job_progress (job_id, consumer, service, task, run, worker, binding, attempt) "
        "VALUES ('j', 'web/credit', 'web', 'credit', 1, 'w', true, 1)"
    )
    state.sql("INSERT INTO core.once_fences VALUES ('web', 'j', 'web/credit', 'step:import', 1)")
    assert build_relay(web).step() == 1
    start_worker(concurrency=1)
    until(lambda: state.fence("j") == "done")
    assert (web.status("j"), state.letter("j"), state.effects("j")) == (None, None, 1)
    assert state.sql("SELECT consumer FROM core.job_progress") == [("tests/credit",)]
    assert state.sql("SELECT consumer FROM core.once_fences WHERE service = 'tests'") == [("tests/credit",)]
