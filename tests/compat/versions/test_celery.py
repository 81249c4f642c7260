"""Behaviour of Celery that jobs rely on."""

import os
import pkgutil
import signal
from importlib import import_module
from unittest.mock import Mock

import pytest
from celery import Celery
from celery.app.task import Context
from redis import Redis

import harness
from harness.canvas.chords import release_body
from harness.canvas.publishing import Unpublished
from harness.canvas.step import assign_ids
from tests.rigs.workers import ForkedWorker, State, client, until


def test_every_module_imports():
    # contrib needs a configured Django project.
    names = [module.name for module in pkgutil.walk_packages(harness.__path__, "harness.")]
    assert all(import_module(name) for name in names if not name.startswith("harness.contrib."))


def test_step_with_null_id_gets_a_stable_id():
    first, second = (assign_ids({"options": {"task_id": None}}, "job", "link") for _ in range(2))
    assert first["options"]["task_id"] is not None
    assert first == second


def test_worker_supervises_its_children_after_a_reconnect(own_redis, database, tmp_path, request):
    state, worker = State(database), ForkedWorker(own_redis.url, database, tmp_path / "log", concurrency=1).start()
    request.addfinalizer(state.close)
    request.addfinalizer(worker.end)
    with Redis.from_url(own_redis.url) as redis:

        def disconnect():
            if worker.has_logged("Connection to broker lost"):
                return True
            redis.client_kill_filter(_type="pubsub")
            redis.client_kill_filter(_type="normal")
            return False

        until(disconnect, 60, "the worker loses its connection")
    until(lambda: worker.text().count("Connected to redis") > 1, 60, "the worker reconnects")
    killed = set(worker.children())
    for child in killed:
        os.kill(child, signal.SIGKILL)
    until(lambda: len(set(worker.children()) - killed) >= len(killed), 60, "the children are replaced")

    with client(own_redis.url) as app:
        app.send_task("fails_until", kwargs={"good": 2}, task_id="retried")
    until(lambda: state.effects("retried") == 1, 90, "the new relay publishes the retry")


class Chord:
    """A chord of two members on a real Redis result backend."""

    def __init__(self, app):
        self.backend, self.body = app.backend, app.signature("body")
        self.body.delay = Mock()
        self.backend.set_chord_size("group", 2)

    def count(self, index, result):
        request = Context(id=f"member-{index}", group="group", group_index=index, chord=self.body)
        self.backend.on_chord_part_return(request, "SUCCESS", result)


@pytest.fixture(params=[True, False], ids=["ordered", "unordered"])
def chord(request, redis_url, monkeypatch):
    with Celery(broker="memory://", backend=redis_url, set_as_current=False) as app:
        app.conf.result_backend_transport_options = {"result_chord_ordered": request.param}
        monkeypatch.setattr("celery._state._tls.current_app", app)
        yield Chord(app)
        app.backend.client.connection_pool.disconnect()


def test_duplicate_chord_member_counts_once(chord):
    chord.count(0, {"a": 1, "b": 2})
    chord.count(0, {"b": 2, "a": 1})
    chord.body.delay.assert_not_called()
    chord.count(1, 3)
    chord.body.delay.assert_called_once_with([{"a": 1, "b": 2}, 3])


def test_unpublished_chord_body_is_sent_by_the_next_delivery(chord):
    def fail(_):
        release_body(chord.backend, "group")
        raise Unpublished

    chord.count(0, 1)
    chord.body.delay = fail
    with pytest.raises(Unpublished):
        chord.count(1, 2)
    chord.body.delay = Mock()
    chord.count(1, 2)
    chord.body.delay.assert_called_once_with([1, 2])
