"""Callback IDs and publish retries, without servers."""

import json
import struct
import time
from collections.abc import Iterator
from typing import Any

import pytest
from amqp.exceptions import FrameSyntaxError, InternalError, NotFound, PreconditionFailed
from celery import Celery, chain, chord, group, signals
from celery.canvas import maybe_signature
from kombu.exceptions import OperationalError, SerializerNotInstalled
from redis.exceptions import DataError, ResponseError

from harness.canvas import publishing
from harness.canvas.publishing import CantBeSent, Unpublished, call_with_retry
from harness.canvas.step import assign_errback_ids, assign_ids


@pytest.fixture
def app() -> Iterator[Celery]:
    made = Celery("ids", broker="memory://", backend="cache+memory://", set_as_current=False)
    previous = Celery("previous", set_as_current=False)
    made.set_current()  # as in a worker
    yield made
    previous.set_current()
    made.close()


@pytest.fixture
def sent() -> Iterator[list[tuple[str, str]]]:
    """The task name and ID of each published message."""
    found: list[tuple[str, str]] = []

    def note(headers: Any = None, **_: Any) -> None:
        found.append((headers["task"], headers["id"]))

    signals.before_task_publish.connect(note)
    yield found
    signals.before_task_publish.disconnect(note)


def linked(app: Celery, kind: str) -> Any:
    def s(task: str) -> Any:
        return app.signature(task)

    return {
        "task": s("a"),
        "chain": chain(s("a"), s("b")),
        "group": group(s("a"), chain(s("b"), s("c")), s("d")),
        "chord": chord([s("a"), chain(s("b"), s("c"))], chain(s("d"), s("e"))),
        "chain to a chord": chain(group(s("a"), s("b")), s("c"), s("d")),
        "nested": group(s("a"), chord([s("b")], s("c"))),
    }[kind]


@pytest.mark.parametrize("kind", ["task", "chain", "group", "chord", "chain to a chord", "nested"])
def test_linked_signature_gets_deterministic_ids(app: Celery, sent: list[tuple[str, str]], kind: str) -> None:
    wire = json.dumps(linked(app, kind))
    fired = []
    for job_id in ("j", "j", "other"):
        sent.clear()
        maybe_signature(assign_ids(json.loads(wire), "s/t", job_id, "link", 0), app=app).apply_async((1,))
        # Ignore Celery's chord polling task.
        fired.append([(task, id_) for task, id_ in sent if task != "celery.chord_unlock"])
    assert fired[0]
    assert fired[0] == fired[1]
    assert not {id_ for _, id_ in fired[0]} & {id_ for _, id_ in fired[2]}
    assert len({id_ for _, id_ in fired[0]}) == len(fired[0])


def test_producer_assigned_id_is_kept(app: Celery) -> None:
    named = app.signature("a", options={"task_id": "order-1"})
    assert assign_ids(json.loads(json.dumps(named)), "s/t", "j", "chain")["options"]["task_id"] == "order-1"


def test_chord_errback_ids_derive_from_body_id(app: Celery) -> None:
    ids = []
    for _ in range(2):
        body = app.signature("body", options={"task_id": "b", "link_error": [app.signature("e"), app.signature("e")]})
        assign_errback_ids(body)
        ids.append([errback["options"]["task_id"] for errback in body["options"]["link_error"]])
    assert ids[0] == ids[1]
    assert len(set(ids[0])) == 2


class UnknownTenant(Exception):
    pass


class RouterConnectionError(Exception):
    pass


@pytest.mark.parametrize(
    ("error", "result"),
    [(RuntimeError("a bug"), CantBeSent), (UnknownTenant(), CantBeSent), (RouterConnectionError(), Unpublished)],
    ids=["built-in", "the application's", "an outage"],
)
def test_error_of_a_router_is_not_an_outage(error: Exception, result: type[BaseException]) -> None:
    with pytest.raises(result):
        call_with_retry(lambda: _raise(error), 0.1, "a step")


def test_call_with_retry_retries_only_transient_errors() -> None:
    left = [OperationalError("away"), ConnectionError("away")]

    def do() -> str:
        if left:
            raise left.pop()
        return "sent"

    assert call_with_retry(do, 5.0, "a step") == "sent"
    with pytest.raises(Unpublished, match="a step could not be sent"):
        call_with_retry(lambda: _raise(OperationalError("away")), 0.3, "a step")
    hopeless = (
        TypeError("no"),
        KeyError("queue"),
        OverflowError("countdown"),
        struct.error("priority"),
        FrameSyntaxError("header"),
        SerializerNotInstalled("serializer"),
        DataError("group"),
    )
    for error in hopeless:
        with pytest.raises(type(error)):
            call_with_retry(lambda error=error: _raise(error), 60.0, "a step")
    wrapped = OperationalError("again and again")
    wrapped.__cause__ = InternalError("header")
    unknown = OperationalError("True")
    unknown.__cause__ = KeyError(True)
    for error in (AttributeError("shape"), NotFound("exchange"), PreconditionFailed("expiration"), wrapped, unknown):
        with pytest.raises(TypeError, match="a step can't be sent"):
            call_with_retry(lambda error=error: _raise(error), 0.3, "a step")
    with pytest.raises(TypeError, match="of the wrong type"):
        call_with_retry(lambda: _raise(ResponseError("WRONGTYPE Operation against a key")), 60.0, "a step")
    with pytest.raises(Unpublished):
        call_with_retry(lambda: _raise(ResponseError("MISCONF can't save")), 0.3, "a step")


def test_ambiguous_error_is_permanent_once_broker_is_reachable(monkeypatch: pytest.MonkeyPatch) -> None:
    """A malformed callback must not occupy a process for the whole `outage_hold`."""
    answers = iter([False, True])
    monkeypatch.setattr(publishing, "is_broker_reachable", lambda: next(answers))
    tries: list[float] = []

    def do() -> None:
        tries.append(time.monotonic())
        raise AttributeError("shape")

    monkeypatch.setattr(publishing.time, "sleep", lambda seconds: None)
    with pytest.raises(TypeError, match="a step can't be sent: AttributeError: shape"):
        call_with_retry(do, 600.0, "a step")
    assert len(tries) == 2 * publishing.PROBE_AFTER, "the first probe failed and the second succeeded"


def test_is_broker_reachable_tries_a_connection(app: Celery) -> None:
    assert publishing.is_broker_reachable()
    app.conf.update(broker_url="amqp://guest@127.0.0.1:1//", broker_connection_timeout=1)
    assert not publishing.is_broker_reachable()


def _raise(error: Exception) -> None:
    raise error
