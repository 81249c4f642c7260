"""After a crash, callbacks get a result that is not JSON, or leave a dead letter."""

from contextlib import closing
from fractions import Fraction
from uuid import uuid4

import pytest
import redis
from celery import Celery, chain, chord

from harness import Harness
from harness.canvas import step
from harness.testing import failpoints
from tests.canvas.helpers import CanvasClient
from tests.rigs.workers import Worker, until

PICKLE = {"task_serializer": "pickle", "result_serializer": "pickle", "accept_content": ["json", "pickle"]}


@pytest.fixture
def producer(redis_url, state, tmp_path):
    (tmp_path / "points").mkdir()
    with closing(CanvasClient(redis_url, redis_url, state, tmp_path / "points")) as made:
        yield made


@pytest.fixture
def start(redis_url, database, producer, tmp_path, request, no_redelivery):
    def start(**settings):
        settings["environment"] = {failpoints.VARIABLE: str(producer.points), "C_FORCE_ROOT": "1"}
        worker = Worker(redis_url, database, tmp_path / "worker.log", **settings)
        worker.app = "tests.canvas.pickling_jobs"
        request.addfinalizer(worker.end)
        return worker.start()

    return start


def crash_after_commit(producer, canvas, job_id):
    producer.arm("after_commit", "process", job_id)
    canvas.apply_async()
    producer.fired("after_commit")


def wait_for_note(state, job_id):
    [(note,)] = until(lambda: state.sql("SELECT note FROM ledger WHERE job_id = :id", id=job_id), 60)
    return note


def test_chain_and_chord_continue_with_a_pickled_result(start, producer, state, redis_url):
    start(result_backend=redis_url, **PICKLE)
    producer.app.conf.update(PICKLE)
    s = producer.s
    crash_after_commit(producer, chain(s("divide", task_id="first"), s("show", task_id="second")), "first")
    assert wait_for_note(state, "second") == "Fraction(1, 3)"
    crash_after_commit(producer, chord([s("divide", task_id="member")], s("show", task_id="body")), "member")
    assert wait_for_note(state, "body") == "[Fraction(1, 3)]"
    assert (state.effects("first"), state.effects("member"), state.letters()) == (1, 1, [])


def test_applications_serializer_does_not_exhaust_an_iterator_before_the_callback(start, producer, state):
    start(task_serializer="lists", result_serializer="lists", accept_content=["json", "lists"])
    (producer.s("select_ids") | producer.s("forward")).apply_async()
    assert wait_for_note(state, "forwarded") == "{'ids': [1, 2, 3]}"


def test_result_that_cannot_be_stored_leaves_a_dead_letter_if_a_callback_may_lack_it(start, producer, state):
    worker = start()
    s = producer.s
    crash_after_commit(producer, s("divide", task_id="unused") | s("show", task_id="immutable", si=True), "unused")
    assert (wait_for_note(state, "immutable"), state.letters()) == ("None", [])

    crash_after_commit(producer, s("divide", task_id="first") | s("show", task_id="second"), "first")
    [letter] = until(state.letters, 60)
    assert (letter.error_type, letter.payload["parent"]["job_id"]) == ("ResultNotSerializable", "first")
    s("show", "by hand", task_id="second").apply_async()
    assert wait_for_note(state, "second") == "'by hand'", "the dead letter does not block a callback that was sent"

    crash_after_commit(producer, s("divide", task_id="known") | s("show", task_id="second"), "known")
    worker.wait_for_log("the result of job known is not JSON serializable")
    assert len(state.letters()) == 1, "that callback has run"


@pytest.mark.parametrize("name", ["divide", "export"])
def test_job_that_is_sent_twice_leaves_its_callbacks_to_the_first_message(start, producer, state, redis_url, name):
    start(concurrency=1, **PICKLE)
    for _ in range(2):
        producer.s(name, task_id="twice").apply_async(link=producer.s("show").set(queue="unread"))
        producer.s("show", task_id=(last := str(uuid4()))).apply_async()
        wait_for_note(state, last)
    with redis.Redis.from_url(redis_url) as broker:
        assert (broker.llen("unread"), state.letters()) == (1, [])


def test_result_is_not_pickled_for_immutable_callbacks(start, producer, state, tmp_path):
    start(**PICKLE)
    (producer.s("query", str(tmp_path / "evaluated")) | producer.s("show", task_id="next", si=True)).apply_async()
    wait_for_note(state, "next")
    assert not (tmp_path / "evaluated").exists()


def test_pickle_is_neither_written_nor_read_unless_it_is_accepted():
    def create(**settings):
        app = Celery("shop", broker="memory://", set_as_current=False, **settings)
        return closing(Harness(app, database_url="postgresql://127.0.0.1:1/unused"))

    with create(**PICKLE) as trusting, create(task_serializer="pickle") as strict:
        stored = step.serialize_result(Fraction(1, 3), trusting)
        assert step.decode_result(stored, trusting) == Fraction(1, 3)
        assert step.decode_result(stored, strict) is step.decode_result(stored) is step.NotSerializable
        assert step.serialize_result(Fraction(1, 3), strict) == b""
        assert step.serialize_result(bytearray(step.MAX_SERIALIZED_BYTES), trusting) == b""
