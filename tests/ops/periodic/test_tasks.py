"""The `harness.prune` and `harness.replay` Celery tasks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import pytest
from celery import Celery
from kombu.compression import compress
from sqlalchemy.orm import Session

from harness.app import Harness
from harness.arguments.message import Message
from harness.brokers.messages import decode_arguments
from harness.core.errors import ReasonMissing, UsageError
from tests.rigs.dead_letters import SERVICE, Place


def build_app(url: str, **settings: Any) -> tuple[Celery, Harness]:
    app = Celery(SERVICE, broker="memory://", set_as_current=False)
    harness = Harness(app, database_url=url, sentry=False, **settings)

    def gate(session: Session, arguments: Mapping[str, Any]) -> bool:
        return bool(arguments["account"] == 7)

    @harness.job(name="pay", can_replay=gate, shared=False)
    def pay(session: Session, account: int, points: int = 1) -> None: ...

    return app, harness


@pytest.fixture
def app(place: Place) -> Iterator[Celery]:
    app, harness = build_app(place.url)
    yield app
    harness.close()


def run(app: Celery, name: str, *args: Any, **kwargs: Any) -> Any:
    return app.tasks[name].apply(args=args, kwargs=kwargs, throw=True).get()


def test_prune(place: Place, app: Celery) -> None:
    place.done("a")
    place.run("UPDATE core.processed_jobs SET processed_at = now() - interval '8 days'")
    assert run(app, "harness.prune") == {"fences": 1, "dead_letters": 0, "failed": 0}


def test_sweep(place: Place, app: Celery) -> None:
    letter_id = place.dead("a")
    assert run(app, "harness.replay")["replayed"] == 1
    assert run(app, "harness.replay")["replayed"] == 0
    assert place.audit(letter_id)[0][1] == "harness.replay"


def test_replay_task_takes_ids(place: Place, app: Celery) -> None:
    first, second = place.dead("a"), place.dead("b", task="gateless")
    counts = run(app, "harness.replay", [first, second], actor="ann", reason="provider is back")
    assert counts == {"replayed": 2, "resolved": 0, "refused": 0, "failed": 0}
    assert place.audit(second) == [("replayed", "ann", "provider is back")]
    assert run(app, "harness.replay", letter_ids=[first, second])["refused"] == 2
    assert run(app, "harness.replay", letter_ids=[])["replayed"] == 0


@pytest.mark.parametrize(("task", "done"), [("harness.replay", "replayed"), ("harness.discard", "discarded")])
def test_task_reads_one_id_whole(place: Place, app: Celery, task: str, done: str) -> None:
    ids = [place.dead(f"job-{number}") for number in range(14)]
    assert ids == list(range(1, 15))
    for given in ("12", 13, ["14", 14]):
        assert run(app, task, letter_ids=given, reason="x")[done] == 1
    assert [letter_id for letter_id in ids if place.audit(letter_id)] == [12, 13, 14]


@pytest.mark.parametrize("task", ["harness.replay", "harness.discard"])
def test_task_rejects_other_ids_before_acting(place: Place, app: Celery, task: str) -> None:
    letter_id = place.dead("a")
    for given in ("1,2", "", "١", b"\x01", True, 1.0, {"1": 1}, [1, "x"], [1, None], [[1]], [1, True]):
        with pytest.raises(UsageError, match="letter_ids must be an ID or a list of IDs"):
            run(app, task, letter_ids=given, reason="x")
    with pytest.raises(UsageError, match="as one list"):
        run(app, task, 1, 2)
    assert place.audit(letter_id) == []


def test_discard_task_takes_ids(place: Place, app: Celery) -> None:
    letter_id = place.dead("a")
    with pytest.raises(ReasonMissing):
        run(app, "harness.discard", [letter_id], reason=" ")
    counts = run(app, "harness.discard", letter_ids=[letter_id, 0], reason="a test order", actor="ann")
    assert "has no dead letter 0" in counts.pop("errors")["0"]
    assert counts == {"discarded": 1, "resolved": 0, "refused": 1, "failed": 0}
    assert place.audit(letter_id) == [("discarded", "ann", "a test order")]


def test_maintenance_tasks_use_acks_late() -> None:
    app, _ = build_app("postgresql://nowhere/none")
    for name in ("harness.prune", "harness.replay", "harness.discard", "harness.alert", "harness.seal"):
        assert app.tasks[name].acks_late
        assert not getattr(app.tasks[name], "is_job", False)


def test_default_schedule() -> None:
    app, _ = build_app("postgresql://nowhere/none")
    schedule = app.conf.beat_schedule
    assert {name: entry["schedule"] for name, entry in schedule.items()} == {
        "harness.prune": 3600.0,
        "harness.replay": 60.0,
        "harness.alert": 60.0,
        "harness.seal": 60.0,
    }
    assert all(entry["options"]["expires"] == entry["schedule"] for entry in schedule.values())


def test_schedule_can_be_changed_and_switched_off() -> None:
    app, _ = build_app("postgresql://nowhere/none", prune_every=None, replay_every=5, alert_every=None, seal_every=None)
    assert {name: entry["schedule"] for name, entry in app.conf.beat_schedule.items()} == {"harness.replay": 5.0}

    app = Celery("other", broker="memory://", set_as_current=False)
    mine = {"task": "mine", "schedule": 1.0}
    app.conf.update(
        beat_schedule={"mine": mine, "harness.prune": mine},
        harness_replay_every=None,
        harness_alert_every=None,
        harness_seal_every=None,
    )
    assert app.conf.beat_schedule
    Harness(app, database_url="postgresql://nowhere/none")  # after the configuration was read
    assert app.conf.beat_schedule == {"mine": mine, "harness.prune": mine}


MESSAGES = {
    "protocol 2": (b'[[1], {"b": 2}, {"callbacks": null}]', {}),
    "protocol 1": (b'{"id": "x", "task": "t", "args": [1], "kwargs": {"b": 2}}', {}),
    "compressed": (compress('[[1], {"b": 2}, {}]', "zlib")[0], {"compression": "application/x-gzip"}),
}


@pytest.mark.parametrize("name", MESSAGES)
def test_arguments_are_read_as_a_worker_reads_them(name: str) -> None:
    body, headers = MESSAGES[name]
    app = Celery(set_as_current=False)
    args, kwargs = decode_arguments(app, Message(body, "application/json", "utf-8", headers, {}, "q"))
    assert (list(args), dict(kwargs)) == ([1], {"b": 2})


def test_unaccepted_content_is_rejected() -> None:
    app = Celery(set_as_current=False)
    with pytest.raises(Exception, match="pickle"):
        decode_arguments(app, Message(b"\x80\x04N.", "application/x-python-serialize", "binary", {}, {}, "q"))
