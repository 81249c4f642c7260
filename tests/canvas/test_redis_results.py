"""A result stored in one command is the one that Celery would have stored."""

from unittest.mock import patch

import pytest
from celery import Celery, states
from celery.app.task import Context

from harness.canvas.publishing import call_with_retry
from harness.canvas.redis_results import mark_as_failure, store_if_absent, store_retry
from harness.features.tracking.swallowed import keep_stored_results
from tests.rigs.workers import until

REQUEST = Context(id="j", task="pay", args=[1], kwargs={}, group="g", parent_id="p", delivery_info={})


@pytest.fixture
def app(redis_url):
    with Celery(backend=redis_url, set_as_current=False) as app:
        yield app
        app.backend.client.connection_pool.disconnect()


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"result_expires": None, "result_extended": True},
        {"result_serializer": "pickle", "result_accept_content": ["pickle"], "result_compression": "zlib"},
        {"result_backend_transport_options": {"global_keyprefix": "shop"}},
    ],
)
def test_value_expiry_and_notification_match_celery(app, settings):
    app.conf.update(settings)
    backend, result = app.backend, {"name": "Zoë"}
    key, client = backend.get_key_for_task("j"), backend.client
    with client.pubsub() as subscriber:
        subscriber.subscribe(key)
        until(subscriber.get_message)

        def observe():
            value, hours = client.get(key), round(client.ttl(key) / 3600)
            assert until(subscriber.get_message)["data"] == value
            client.delete(key)
            return backend.decode_result(value) | {"date_done": None}, hours

        backend.store_result("j", result, states.SUCCESS, request=REQUEST)
        expected = observe()
        assert store_if_absent(backend, REQUEST, result)
        assert observe() == expected


@pytest.mark.parametrize("state", [states.SUCCESS, "PROGRESS"])
def test_existing_state_is_left_to_celery(app, state):
    app.backend.store_result("j", 1, state)
    assert not store_if_absent(app.backend, REQUEST, 2)
    assert app.backend.get_result("j") == 1


@pytest.mark.parametrize("method", ["store_result", "_store_result", "set", "_set"])
def test_patched_backend_is_not_bypassed(app, method):
    with patch.object(type(app.backend), method, lambda *args, **kwargs: None):
        assert not store_if_absent(app.backend, REQUEST, 1)


def test_server_without_scripts_is_asked_once(app, own_redis):
    app.backend_cls = own_redis.url
    client = app.backend.client
    client.execute_command("ACL", "SETUSER", "default", "-eval")
    assert [store_if_absent(app.backend, REQUEST, 1) for _ in range(3)] == [False] * 3
    assert client.info("commandstats")["cmdstat_eval"]["rejected_calls"] == 1


@pytest.mark.parametrize("index", ["first", "", float("nan")])
def test_invalid_chord_index_is_not_retried_like_an_outage(app, index):
    request = Context(id="j", group="g", group_index=index)
    with pytest.raises(TypeError, match="rejected a value"):
        call_with_retry(lambda: app.backend.on_chord_part_return(request, states.SUCCESS, 1), 5.0, "a chord member")


@pytest.mark.parametrize("earlier", [None, states.STARTED, states.FAILURE])
def test_retry_of_waiting_job_is_stored(app, earlier):
    if earlier:
        app.backend.store_result("j", KeyError("old") if earlier == states.FAILURE else None, earlier)
    store_retry(app.backend, REQUEST, ValueError("busy"), "trace", lambda: True)
    meta = app.backend.get_task_meta("j", cache=False)
    assert (meta["status"], repr(meta["result"]), meta["traceback"]) == (states.RETRY, "ValueError('busy')", "trace")
    assert app.backend.client.ttl(app.backend.get_key_for_task("j")) > 0


@pytest.mark.parametrize("state", sorted(states.READY_STATES))
@pytest.mark.parametrize("backend", ["redis", "cache+memory://"])
def test_late_retry_keeps_final_state(app, backend, state):
    if backend != "redis":
        app = Celery(backend=backend, set_as_current=False)
    app.backend.store_result("j", KeyError("final") if state != states.SUCCESS else 1, state)
    store_retry(app.backend, REQUEST, ValueError("busy"), "trace", lambda: False)
    assert app.backend.get_task_meta("j", cache=False)["status"] == state


def test_retry_keeps_state_stored_after_its_check(app):
    def end_meanwhile():
        app.backend.store_result("j", 7, states.SUCCESS)
        return True

    app.backend.store_result("j", KeyError("before the replay"), states.FAILURE)
    store_retry(app.backend, REQUEST, ValueError("busy"), "trace", end_meanwhile)
    assert app.backend.get_task_meta("j", cache=False)["result"] == 7


@pytest.mark.parametrize(("is_replayed", "state"), [(False, states.FAILURE), (True, states.SUCCESS)])
def test_failure_is_stored_unless_a_replay_succeeds_first(app, is_replayed, state):
    get = app.backend.get

    def get_then_succeed(key):
        value = get(key)
        if is_replayed:
            store_if_absent(app.backend, REQUEST, 7)
        return value

    with patch.object(app.backend, "get", get_then_succeed):
        mark_as_failure(app.backend, REQUEST, ValueError("refused"), "trace")
    assert app.backend.get_task_meta("j", cache=False)["status"] == state


@pytest.mark.parametrize("is_tracking", [False, True])
def test_retry_and_failure_are_compared_and_set_by_redis(app, monkeypatch, is_tracking):
    if is_tracking:
        monkeypatch.setattr(type(app.backend), "store_result", type(app.backend).store_result)  # to undo the patch
        keep_stored_results(type(app.backend))
    with patch.object(app.backend, "_set_with_state", side_effect=AssertionError("left to Celery")):
        store_retry(app.backend, REQUEST, ValueError("busy"), "trace", lambda: True)
        assert app.backend.get_task_meta("j", cache=False)["status"] == states.RETRY
        mark_as_failure(app.backend, REQUEST, ValueError("refused"), "trace")
        assert app.backend.get_task_meta("j", cache=False)["status"] == states.FAILURE


@pytest.mark.parametrize(("seconds", "hours"), [(7200, 2), (None, 1), (0, 0)])
def test_failure_is_kept_for_result_failure_expires(app, seconds, hours):
    app.conf.update(result_expires=3600, result_failure_expires=seconds)
    backend = app.backend
    mark_as_failure(backend, REQUEST, KeyError("account"), "Traceback")
    assert backend.get_state("j") == states.FAILURE
    assert round(backend.client.ttl(backend.get_key_for_task("j")) / 3600) == hours
