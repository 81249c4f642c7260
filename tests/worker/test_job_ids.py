"""An integer or a UUID is a job ID, and stands for its text."""

import json
from uuid import UUID

import pytest
from celery import chain, group

from harness import Harness, Job
from harness.arguments.message import Message, job_key
from harness.core.job_ids import list_forms
from harness.delivery.executor import Executor
from harness.delivery.types import Delivery
from harness.failures.failure import Failure, Kind
from harness.ops.letters.edit import edit
from harness.store.inbox import Arrival
from tests.rigs.specification import broker_url, sender, worker
from tests.rigs.workers import client, on_one_broker, until

__all__ = ["broker_url", "sender", "worker"]

ORDER = UUID("8f14e45f-ceea-467f-a0e6-1c2b3d4e5f60")


@pytest.fixture
def producer(broker_url, database):
    """A harness that knows the worker's jobs."""
    with client(broker_url) as app:
        harness = Harness(app, service="shop", database_url=database)

        @harness.job(name="credit", shared=False)
        def credit(job: Job, points: int):
            return job.id

        yield harness
        harness.close()


def send_raw(sender, task, task_id, args=(50,), protocol=2):
    """Publish as a producer in another language would. AMQP's own correlation ID must be a string."""
    message = sender.amqp.task_protocols[protocol](task_id, task, args, {})
    message.properties["correlation_id"] = str(task_id)
    with sender.producer_or_acquire() as producer:
        sender.amqp.send_task_message(producer, task, message, queue="jobs")


def leave_hashed_dead_letter(harness, task_id):
    """Store what 0.7 made of a message with this ID."""
    body = json.dumps([[50], {}, {}]).encode()
    message = Message(body, "application/json", "utf-8", {"id": task_id, "task": "credit"}, {}, "jobs")
    job = Arrival(service="shop", consumer="shop/credit", task="credit", job_id=job_key(task_id, b""), message=message)
    failure = Failure(Kind.undecodable, "InvalidTaskError", "Header 'id' must be a non-empty string")
    return Executor(harness.build_context(Delivery(job), None), failure).run().dead_letter_id


def leave_hashed_fence(state, task_id, task="credit"):
    insert = "INSERT INTO core.processed_jobs (job_id, consumer, state) VALUES (:id, :consumer, 'done')"
    state.sql(insert, id=job_key(task_id, b""), consumer=f"shop/{task}")


def read_effects(state):
    return sorted(row.job_id for row in state.sql("SELECT job_id FROM ledger"))


def test_every_way_to_send_uses_the_text_of_the_id(worker, producer, state):
    credit = producer.app.tasks["credit"]

    def enqueue(task_id):
        with producer.database.begin() as session:
            producer.enqueue(session, credit.s(50), job_id=task_id)

    ways = {
        "apply_async": lambda task_id: credit.apply_async([50], task_id=task_id),
        "countdown": lambda task_id: credit.apply_async([50], task_id=task_id, countdown=0.1),
        "send_task": lambda task_id: producer.app.send_task("credit", [50], task_id=task_id),
        "signature": lambda task_id: credit.s(50).set(task_id=task_id).delay(),
        "link": lambda task_id: credit.apply_async([1], link=credit.si(50).set(task_id=task_id)),
        "chain": lambda task_id: chain(credit.si(1), credit.si(50)).apply_async(task_id=task_id),
        "group": lambda task_id: group([credit.si(50).set(task_id=task_id)]).delay(),
        "enqueue": enqueue,
    }
    ids = [0, 41, ORDER]
    for name, send in ways.items():
        for task_id in ids:
            send(task_id)
        until(lambda: all(state.settled(str(each)) for each in ids), 60, name)
        assert [state.effects(str(each)) for each in ids] == [1, 1, 1], name
        assert [producer.status(each).job_id for each in ids] == ["0", "41", str(ORDER)]
        state.sql("DELETE FROM core.processed_jobs WHERE job_id = ANY(:ids)", ids=[*map(str, ids)])
        state.sql("DELETE FROM ledger")
    assert state.letters() == []


def test_id_from_another_producer_is_deduplicated_with_its_text(worker, sender, state, broker_url):
    ids = [0, 41] if broker_url.startswith("amqp") else [0, 41, ORDER]  # AMQP's headers have no UUIDs
    for task_id in ids:
        send_raw(sender, "credit", task_id)
        until(lambda task_id=task_id: state.settled(str(task_id)))
        send_raw(sender, "credit", str(task_id))
        send_raw(sender, "credit", task_id, protocol=1)
    until(lambda: worker.text().count(" duplicate job_id=") == 2 * len(ids))
    assert (read_effects(state), state.letters()) == ([*map(str, ids)], [])


def test_failed_job_is_replayed_under_the_text_of_its_id(worker, sender, state):
    send_raw(sender, "pay", 41, ["A"])
    letter = until(lambda: state.letter("41"))
    state.sql("INSERT INTO ledger (note) VALUES ('A')")
    sender.send_task("harness.replay", [letter.id])
    until(lambda: state.fence("41") == "done")
    assert (state.effects("41"), state.letter("41")) == (1, None)


@on_one_broker
def test_plain_task_keeps_its_id(worker, producer, state):
    assert producer.app.send_task("plain", task_id=41).id == 41
    assert until(lambda: state.sql("SELECT note FROM ledger")) == [("41",)]


@on_one_broker
def test_replay_of_a_hashed_dead_letter_and_a_resend_have_one_effect(worker, producer, sender, state):
    letters = [leave_hashed_dead_letter(producer, task_id) for task_id in (1, 2, 3)]
    credit = producer.app.tasks["credit"]
    credit.apply_async([50], task_id=1)  # before the replay
    until(lambda: state.settled("1"))
    sender.send_task("harness.replay", [letters])
    credit.apply_async([50], task_id="2")  # beside it
    until(lambda: all(letter.resolved_at for letter in state.letters()))
    send_raw(sender, "credit", 3)  # after it
    worker.wait_for_log("duplicate job_id=3")
    assert read_effects(state) == ["1", "2", "3"]


@on_one_broker
def test_hashed_fence_of_a_finished_job_still_counts(worker, producer, sender, state):
    credit = producer.app.tasks["credit"]
    for task_id in (1, 2, 3, 5, 6, ORDER):
        leave_hashed_fence(state, task_id)
    credit.apply_async([50], task_id=ORDER)
    credit.apply_async([50], task_id=1, countdown=1)
    send_raw(sender, "credit", 2)
    credit.apply_async([50], task_id="5")
    with producer.database.begin() as session:
        producer.enqueue(session, credit.s(50), job_id=6)
    assert (credit.apply([50], task_id=3).get(), credit.apply([50], task_id=4).get()) == (None, "4")
    until(lambda: worker.text().count(" duplicate job_id=") == 5)
    assert read_effects(state) == []


@on_one_broker
def test_finished_jobs_do_not_run_again_in_a_batch(worker, sender, state):
    for task_id in range(0, 30, 2):
        leave_hashed_fence(state, task_id if task_id % 4 else str(task_id), "credit_all")
    with state.block_handlers():
        for task_id in range(30):
            send_raw(sender, "credit_all", task_id)
    until(lambda: worker.text().count(" duplicate job_id=") + worker.text().count(" completed job_id=") == 30)
    assert read_effects(state) == sorted(map(str, range(1, 30, 2)))


@on_one_broker
def test_resend_does_not_repeat_the_edit_of_a_hashed_dead_letter(worker, producer, sender, state):
    successor = edit(producer, leave_hashed_dead_letter(producer, 41), {"points": 50}, "ann", "to make it run")
    until(lambda: state.settled(successor))
    send_raw(sender, "credit", 41)
    worker.wait_for_log("stale job_id=41")
    assert read_effects(state) == [successor]


@on_one_broker
def test_job_is_revoked_and_cancelled_by_its_integer(worker, producer, state):
    credit = producer.app.tasks["credit"]
    until(lambda: producer.app.control.revoke(41, reply=True, limit=1))
    credit.apply_async([50], task_id=41)
    with producer.database.begin() as session:
        producer.enqueue(session, credit.s(50), job_id=42, delay=3600)
    assert producer.cancel(42) == "cancelled"
    assert until(lambda: state.letter("41")).reason == "revoked"


@pytest.mark.parametrize("job_id", ["041", " 41", "4_1", ORDER.hex, str(ORDER).upper()])
def test_other_spelling_is_another_id(job_id):
    assert list_forms(job_id) == [job_id]


@on_one_broker
def test_plain_task_with_an_integer_id_keeps_its_fences_of_once(producer, state):
    @producer.app.task(bind=True, shared=False)
    def invoice(self):
        with producer.database.begin() as session:
            producer.once(session, "step", job_id=str(self.request.id))

    invoice.apply(task_id=41, throw=True)
    assert state.sql("SELECT job_id, consumer FROM core.once_fences") == [("41", "")]
